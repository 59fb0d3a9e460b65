"""Finds out whether a script on a single rank needs torchrun's variables, or is misled by them.

Every rank has `RANK` and its relatives, because a script for torchrun fails without them. But many other scripts only
look whether they are set, and then take another path than under plain `python`, such as one that needs NCCL.
"""

import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch.distributed as dist

from outlast.utils.patching import replaced
from outlast.utils.processes.rank_env import RankEnv, pop_torchrun_variables, torchrun_variables

_VARIABLES = frozenset(torchrun_variables(0, 1, 0, "", 0))
_ADAPTED = ("outlast", "torch", "accelerate", "transformers", "lightning", "lightning_fabric", "pytorch_lightning")
"""The packages that are known to treat a single rank like a plain process."""


def hide_torchrun_variables() -> None:
    """Give a single rank the environment of plain `python`."""
    if RankEnv.from_env().size == 1:
        pop_torchrun_variables()


def names_torchrun_variable(error: Exception) -> bool:
    """Return whether an error names one of those variables, as Python's and PyTorch's do for a missing one."""
    return not _VARIABLES.isdisjoint(re.findall(r"\w+", str(error)))


class RankLookups:
    """Observes how a script reads those variables.

    Attributes:
        begins_with_test: Whether its first lookup has allowed for their absence. None before that.
        only_tests: Whether all its lookups have.
    """

    def __init__(self) -> None:
        self.begins_with_test: bool | None = None
        self.only_tests = True

    @property
    def may_be_misled(self) -> bool:
        """Whether the script has a single rank, and may behave in another way without the variables."""
        return bool(self.begins_with_test) and RankEnv.from_env().size == 1

    @property
    def are_unneeded(self) -> bool:
        """Whether, in addition, it has begun to train without requiring them, and without a process group."""
        return self.may_be_misled and self.only_tests and not dist.is_initialized()

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Context manager in which the lookups are observed."""
        environment = type(os.environ)
        look_up = environment.__getitem__

        def observed(variables: Any, name: str) -> Any:
            if name in _VARIABLES:
                self._note_lookup()
            return look_up(variables, name)

        with replaced(environment, "__getitem__", observed):
            yield

    def _note_lookup(self) -> None:
        caller = frame = sys._getframe(2)
        while frame.f_back and frame.f_globals.get("__name__") in ("os", "collections.abc"):
            frame = frame.f_back
        is_test = caller.f_code.co_name in ("get", "__contains__")
        if (is_test or frame is caller) and str(frame.f_globals.get("__name__")).partition(".")[0] not in _ADAPTED:
            self.only_tests &= is_test and frame is not caller
            if self.begins_with_test is None:
                self.begins_with_test = self.only_tests
