"""The exit code with which a rank leaves its training loop, as a function of what has ended it. Imports no torch."""

from dataclasses import dataclass

from outlast.errors import EXIT_FAILED, EXIT_OK, UserError


class Ended(SystemExit):
    """Raised to skip the rest of the script when this group was asked to stop or its peers have finished the run."""


@dataclass(frozen=True)
class Outcome:
    """The exit code and the reason, as the `exit` event has them."""

    code: int
    reason: str


def outcome_of(error: BaseException | None) -> Outcome:
    """Return the outcome of a run that an exception has ended, or that has come to its end."""
    if isinstance(error, UserError):
        return Outcome(error.exit_code, str(error))
    if isinstance(error, Ended) and error.code:
        return Outcome(int(error.code), "stopped as asked")
    if error is None or isinstance(error, Ended):
        return Outcome(EXIT_OK, "finished")
    return Outcome(EXIT_FAILED, f"{type(error).__name__}: {error}")
