"""The rule by which the owner of a claim counts as dead. Pure functions, without I/O or clocks.

A claim is a file that gives something to one process (see `outlast.utils.files.exclusive_creation`). Its owner may die
without releasing it, so the owner sends heartbeats, and an observer has up to three kinds of evidence:

1. The owner's *file lock* decides at once, where it is visible (`is_alive_by_lock`).
2. The *silence* is how long the observer itself has seen the same heartbeat. It doesn't depend on the hosts' clocks,
   but the observer has to wait for it.
3. The *age* is the time since the last heartbeat's timestamp. One read shows it, but a wrong clock falsifies it.

Where no lock decides, the owner is dead once both the silence and the age have reached a timeout (`is_dead`). The
protocols need different timeouts, because a mistake costs them different things:

- A run directory, a staging directory and the end of a run must not have two writers. Their owners are always watched
  for a silence. Where waiting for a long one would delay a start or a recovery, an old timestamp makes up for the rest.
- The lighthouse's host, a roster's hosts and a store's lease are polled all the time, so the silence alone decides. An
  observer that is stalled, or whose store is slow, can't tell whether the owner was too. It therefore counts only a
  limited time for each read. The lease counts the reads themselves.
- A new launcher judges a store's group numbers and its `run.json` by age alone, because it would otherwise wait at
  every start. A mistake there only makes the logs ambiguous, or replaces a run that has committed no step.
"""

from dataclasses import dataclass


@dataclass(frozen=True)
class OwnerTimeout:
    """The evidence that a protocol needs before it takes an owner for dead.

    Attributes:
        silence: The shortest silence, in the unit of `Silence.duration`. With 0, the owner needn't be watched.
        age_s: The lowest age of the last heartbeat. With 0, timestamps needn't be compared with a clock.
    """

    silence: float = 0.0
    age_s: float = 0.0


@dataclass(frozen=True)
class Silence[T]:
    """An owner's last heartbeat, and for how long an observer has seen no other.

    Attributes:
        heartbeat: A value that changes with each heartbeat, such as a timestamp. It is only compared for equality.
        duration: In seconds or, for a store's lease, in reads.
    """

    heartbeat: T
    duration: float = 0.0

    def after_read(self, heartbeat: T, elapsed: float) -> "Silence[T]":
        """Return a copy updated with a read, of whose distance from the previous one `elapsed` counts."""
        if heartbeat != self.heartbeat:
            return Silence(heartbeat)
        return Silence(heartbeat, self.duration + elapsed)


def is_alive_by_lock(is_locked: bool | None, is_same_domain: bool) -> bool | None:
    """Return whether its file lock shows an owner to be alive, or None if only its heartbeats can show that.

    Args:
        is_locked: Whether the observer has found the lock held, or None if it couldn't or didn't test that.
        is_same_domain: Whether the two share a kernel and a mount. Otherwise a held lock may appear to be free.
    """
    if is_locked or is_same_domain:
        return is_locked
    return None


def is_dead(timeout: OwnerTimeout, *, silence: float = 0.0, age_s: float = 0.0) -> bool:
    """Return whether its heartbeats show an owner to be dead. Evidence that is omitted counts as a fresh heartbeat."""
    return silence >= timeout.silence and age_s >= timeout.age_s
