"""Callbacks for a program's writers that keep data outside of Python's file objects, such as in a thread's queue.

Every rank calls them, in the thread that trains.
"""

from collections.abc import Callable

flush_hooks: list[Callable[[], None]] = []
"""Called before a checkpoint records the program's files. Each writes what its writers still hold."""

arrival_hooks: list[Callable[[], None]] = []
"""Called before the program's files become those of a checkpoint, which may happen several times in one process.

Each discards what this process has given its writers so far, because the run's files have that already.
"""

arrived_hooks: list[Callable[[], None]] = []
"""Called once the files are those with which training goes on: after each such arrival, and when a training begins."""
