"""The log of committed rounds in a bucket, as pure functions of its objects' names.

Each commit has a record per exchanging rank, `log/STEP.PREVIOUS.LINEAGE.rRANKofLANES`: the commit that follows STEP
commits with the lineage PREVIOUS. A group that commits and dies can leave a record that the others didn't follow, so
the log is a tree.
"""

import re
from collections.abc import Iterable
from typing import NamedTuple

DIRECTORY = "log"
MIN_KEPT, MAX_KEPT = 8, 1000
"""The bounds on the number of rounds that the bucket keeps."""

_RECORD = re.compile(rf"{DIRECTORY}/(\d{{8,}})\.(\w+)\.(\w+)\.r0of(\d+)", re.ASCII)
_STEP = re.compile(rf"(?:{DIRECTORY}/)?(\d{{8,}})\.", re.ASCII)


class Commit(NamedTuple):
    """A committed round. `lanes` is the number of ranks per group that exchanged it."""

    step: int
    previous: str
    lineage: str
    lanes: int

    def name(self, rank: int) -> str:
        """Return the name of one rank's record."""
        return f"{DIRECTORY}/{self.step:08d}.{self.previous}.{self.lineage}.r{rank}of{self.lanes}"


def commits(names: Iterable[str]) -> list[Commit]:
    """Return the commits that have a record, in order of their steps."""
    return sorted(Commit(int(m[1]), m[2], m[3], int(m[4])) for name in names if (m := _RECORD.fullmatch(name)))


def path(log: Iterable[Commit], step: int, lineage: str, target: str = "") -> list[Commit]:
    """Return the commits that lead from a state to the lineage `target`, or without one, as far as possible.

    The result is empty if the log has no such path.
    """
    leading_to = dict[tuple[int, str], Commit | None]({(step, lineage): None})
    end = (step, lineage)
    for commit in sorted(log):
        if (commit.step, commit.previous) in leading_to:
            leading_to[commit.step + 1, commit.lineage] = commit
            end = (commit.step + 1, commit.lineage) if target in ("", commit.lineage) else end
    found = list[Commit]()
    while commit := leading_to[end]:
        found.append(commit)
        end = commit.step, commit.previous
    return found[::-1]


def rounds_to_keep(state_bytes: int, round_bytes: int) -> int:
    """Return how many rounds the bucket keeps: as many as take twice the size of the training state, within bounds."""
    return min(max(2 * state_bytes // max(round_bytes, 1), MIN_KEPT), MAX_KEPT)


def expired(names: Iterable[str], first_kept: int) -> list[str]:
    """Return the objects of the rounds before `first_kept`. Records come first, so that none outlives its parts."""
    old = [name for name in names if (m := _STEP.match(name)) and int(m[1]) < first_kept]
    return sorted(old, key=lambda name: (not name.startswith(DIRECTORY), name))
