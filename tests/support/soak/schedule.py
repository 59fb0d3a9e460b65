"""The faults of a soak test, as a pure function of its seed."""

import random
from dataclasses import dataclass

SEEDS = range(30)
STEPS = 56
"""The length of the run."""

KINDS = {
    "restart": "is killed, and returns with its disk",
    "replace": "vanishes, and is replaced by a host with an empty disk",
    "stop": "gets SIGTERM, and returns with its disk",
    "freeze": "is frozen, and woken",
    "cut peers": "is cut off from the other hosts, and reconnected",
    "cut bucket": "is cut off from the bucket, and reconnected",
    "cut both": "is cut off from everything, and reconnected",
    "lose all": "all hosts vanish, and as many arrive",
    "stale": "a host arrives from an earlier run in the same prefix",
}
ROLES = ("leader", "lighthouse", "follower")
STALE_DISKS = ("finished", "unfinished", "other settings")
"""The earlier runs. Two have today's settings, and the third has trained more steps than today's run has."""

Point = int | str
"""A step whose update a host has just applied, or one of `END_POINTS`."""
END_POINTS: tuple[Point, ...] = (
    "last microbatch",
    STEPS,
    "final upload",  # the last checkpoint's manifest is on its way to the store
    "after the loop",  # the leader is about to save the model
    "outputs upload",
    "end marker",  # all outputs are stored, and the object that says so is on its way
)


def position(point: Point) -> float:
    """Return a number that orders the points of a run."""
    return STEPS + (END_POINTS.index(point) - 1) / 2 if isinstance(point, str) else point


@dataclass(frozen=True)
class Fault:
    """A fault, and when it is lifted.

    Attributes:
        kind: One of `KINDS`.
        at: The fault is injected when a host without a fault first reaches this point, or a later one.
        target: The victim's role, one of `STALE_DISKS`, or for "lose all" which disks return: "old" or "empty".
            A host has one fault at a time, so if the one with that role has another, some other host is struck.
        duration: The steps after which it is lifted, or None to lift it when the run has ended. While no step can be
            made, because none is left or no host is healthy, each second counts as one.
    """

    kind: str
    at: Point
    target: str
    duration: int | None = 0

    @property
    def is_inside_step(self) -> bool:
        """Whether it is injected in the next microbatch, so that the others wait in an all-reduce, not for a quorum."""
        return isinstance(self.at, int) and self.at % 2 == 1

    def __str__(self) -> str:
        at = f"step {self.at}{' and a half' * self.is_inside_step}" if isinstance(self.at, int) else self.at
        duration = "until the end" if self.duration is None else f"for {self.duration} steps" * bool(self.duration)
        return f"{at}: {self.kind} ({self.target}) {duration}".strip()


@dataclass(frozen=True)
class Schedule:
    """The number of hosts that begin a run, and its faults in order."""

    hosts: int
    faults: tuple[Fault, ...] = ()

    def __str__(self) -> str:
        return "; ".join([f"{self.hosts} hosts", *map(str, self.faults)])


def draw_schedule(seed: int) -> Schedule:
    """Return a seed's schedule: three faults during training, and in nine of ten seeds one around the last step."""
    rng = random.Random(seed)
    kinds = rng.sample([*KINDS], 3)
    faults = [_draw_fault(rng, kind, first + rng.randrange(7)) for kind, first in zip(kinds, (7, 21, 35), strict=True)]
    if seed % 10 != 9:  # taken in turn, because 30 random pairs would leave out a kind or a point
        turn, index = divmod(seed, len(KINDS))
        faults.append(_draw_fault(rng, [*KINDS][index], END_POINTS[(index + 2 * turn + turn // 3) % len(END_POINTS)]))
    return Schedule(rng.choice((2, 3)), tuple(faults))


def _draw_fault(rng: random.Random, kind: str, at: Point) -> Fault:
    if kind == "stale":
        return Fault(kind, at, rng.choice(STALE_DISKS))
    if kind == "lose all":
        return Fault(kind, at, rng.choice(("old", "empty", "empty")))
    role = rng.choice((*ROLES, "leader" if at in END_POINTS else "lighthouse"))
    if position(at) >= position("after the loop"):  # the others have nothing left to do
        role = "leader"
    if rng.random() < (0.5 if at in END_POINTS else 0.25):
        return Fault(kind, at, role, None)
    return Fault(kind, at, role, rng.choice((0, 3) if kind in ("restart", "replace", "stop") else (4, 8, 16)))
