"""How an evaluation's batches are divided into items, and which of their results count, without I/O.

An evaluation is defined by running its batches in order. To save time, *workers* (groups, or their ranks) compute a
*window* of the coming batches ahead, in *blocks* that are the items of one queue (`items.py`). A result is valid if
no earlier batch of its window has an *obstacle*, which is an effect that can't be replayed. Each worker runs such a
batch itself, and then a new window begins.

So a result only saves time, and the workers needn't agree on anything. Those that choose different windows use
different queues, in which each computes whatever no other has claimed.

For the same reason, these results stay out of the lineage. A queue's name covers the step's lineage, the present
weights, the samples' order, the seed and the calls that have started the evaluation, so that a callback's evaluation is
never taken for the trainer's. A joiner that replays the step fetches the results from its peers.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise

BLOCKS_PER_WORKER = 4
"""More blocks even out the workers' speeds and lose less to a failure, but each costs a check of the program."""
WINDOW_BYTES = 256 << 20
"""The size of a window's results at which its blocks end early."""
MAX_OBSTACLES = 3
"""After this many obstacles, the rest of an evaluation isn't divided."""
TOLERATED_LOSS_S = 2.0
"""An evaluation stays divided unless that is expected to lose more time than this, because short timings are noisy."""


@dataclass(frozen=True)
class BlockResult:
    """The outcome of computing a block ahead.

    Attributes:
        records: The results of its first batches, and normally of all.
        obstacle: Why each worker has to run the next batch itself, as a clause for the user.
        is_lasting: Whether that also applies to all later batches.
    """

    records: Sequence[bytes] = ()
    obstacle: str = ""
    is_lasting: bool = False

    def ends_window(self, block: range) -> bool:
        """Return whether the results of the blocks after this one are useless."""
        return bool(self.obstacle) or len(self.records) < len(block)


class EvaluationWindows:
    """One worker's progress through the batches of an evaluation.

    Args:
        num_batches: The number of batches.
        num_workers: The number of workers.

    Attributes:
        start: The first batch of the next window.
        lasting_obstacle: Why there are no further windows, if batches are left.
    """

    def __init__(self, num_batches: int, num_workers: int) -> None:
        self._num_batches = num_batches
        self._num_workers = num_workers
        self._max_length = num_batches
        self._num_obstacles = 0
        self.start = 0
        self.lasting_obstacle = ""

    def blocks(self) -> list[range]:
        """Return the blocks of the next window, or none if the remaining batches are to be run in order.

        Workers that take the blocks in turns get equally many batches, or one more.
        """
        length = min(self._max_length, self._num_batches - self.start)
        if self.lasting_obstacle or min(length, self._num_workers) < 2:
            return []
        count = min(length, BLOCKS_PER_WORKER * self._num_workers)
        sizes = (length // count + (block < length % count) for block in range(count))
        return [range(*bounds) for bounds in pairwise(accumulate(sizes, initial=self.start))]

    def merge(self, results: Sequence[BlockResult]) -> BlockResult:
        """Return the valid results among those of `blocks`, and the obstacle that follows them, if any."""
        records = list[bytes]()
        for block, result in zip(self.blocks(), results, strict=True):
            records += result.records
            if result.ends_window(block):
                return BlockResult(records, result.obstacle, result.is_lasting)
        return BlockResult(records)

    def advance(self, window: BlockResult) -> None:
        """Move past a window's results, and past the batch with its obstacle."""
        self.start += len(window.records)
        if window.records:  # the next window leaves room for results that are twice as large
            self._max_length = max(self._num_workers, WINDOW_BYTES // (2 * max(map(len, window.records))))
        if window.obstacle:
            self.start = min(self.start + 1, self._num_batches)
            self._num_obstacles += 1
            if window.is_lasting or self._num_obstacles >= MAX_OBSTACLES:
                self.lasting_obstacle = window.obstacle


def find_excessive_cost(num_workers: int, compute_s: float, send_s: float, check_s: float) -> str:
    """Return why dividing an evaluation would make it slower, or an empty string.

    Args:
        num_workers: The number of workers.
        compute_s: The time in which one worker reads and computes all batches.
        send_s: The time in which the queue's host sends all results to one worker.
        check_s: The time of one check of the program for changes.
    """
    sending_s = num_workers * send_s
    checking_s = (BLOCKS_PER_WORKER + 1) * check_s
    if compute_s / num_workers + sending_s + checking_s <= compute_s + TOLERATED_LOSS_S:
        return ""
    if sending_s > checking_s:
        return "sending the batches' results would take longer than computing them"
    return "checking that the batches are independent would take longer than computing them"
