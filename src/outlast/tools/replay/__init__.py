"""`outlast replay`: recomputes steps of a synchronous run, and compares them with its event log.

The command imports no torch. It starts the run's own program as rank processes (`rank.py`) in a scratch directory, with
a coordinator that stops at the requested step, and reads their events.
"""

from outlast.tools.replay.command import replay_command, save_checkpoint

__all__ = ["replay_command", "save_checkpoint"]
