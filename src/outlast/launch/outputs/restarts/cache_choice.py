"""Whether a start sees the files that the code before training has prepared in an earlier one. Nothing here does I/O.

A cache should stay, but a script may also refuse the directory that holds it. Only a start can tell, so one that fails
before training is repeated once with the opposite choice.
"""


class CacheChoice:
    """Follows the starts of one launch.

    Attributes:
        hides_next: Whether the next start sees nothing that the program has created.
    """

    def __init__(self) -> None:
        self.hides_next = False
        self._has_found_loops = False
        self._is_retry = False
        self._alternative: bool | None = None
        """The opposite of the current start's choice, if that may cure a failure and hasn't been tried."""

    def on_loops_found(self, can_be_undone: bool) -> None:
        """Note that the current start has found the script's loops, and ends."""
        self.hides_next = can_be_undone
        self._has_found_loops = True

    def on_start(self, hides_caches: bool, has_trained: bool, has_alternative: bool) -> None:
        """Note that a start begins. It `has_alternative` if the opposite choice would show it other files."""
        is_repeated = has_trained or hides_caches or self._has_found_loops
        is_in_doubt = is_repeated and has_alternative and not self._is_retry
        self._alternative = not hides_caches if is_in_doubt else None
        self.hides_next = False
        self._is_retry = False

    def retry(self) -> bool:
        """Choose the opposite for the next start, because this one has failed. Return False if that is pointless."""
        if self._alternative is None:
            return False
        self.hides_next = self._alternative
        self._alternative = None
        self._is_retry = True
        return True
