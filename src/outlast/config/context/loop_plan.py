"""What a launcher and its ranks know about the training loops of a script that doesn't call outlast. Imports no torch.

See `outlast.programs.loops` for the mechanism. These values are stored with the run, so their fields are a format.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from types import CodeType
from typing import Any

RUNTIME = "__outlast_loops__"
"""The name of the builtin through which a rewritten loop reaches `LoopRuntime`."""


def has_training_loop(code: CodeType) -> bool:
    """Return whether a loop has been rewritten in a function. If that is a generator, it is no source of data."""
    return RUNTIME in code.co_names


@dataclass(frozen=True)
class LoopSite:
    """Identifies a `for` or `while` statement without its line, so that edits around it don't matter.

    Attributes:
        module: The name of its module, which is `__main__` for a script, and `<NAME>` for a file that it runs.
        scope: The dotted names of the classes and functions around it, or "".
        header: Its first line, with a placeholder for each literal, so that a run may be made longer.
        ordinal: How many earlier loops of that scope have the same header.
    """

    module: str
    scope: str
    header: str
    ordinal: int = 0

    def __str__(self) -> str:
        return f"`{self.header}` in {self.module}{f'.{self.scope}()' if self.scope else ''}".replace("__main__.", "")


@dataclass(frozen=True)
class ProbeSite:
    """Identifies a line under which a script makes trial steps.

    Attributes:
        function: The names of its file and its function.
        text: A hash of its text.
    """

    function: str
    text: str


Nest = tuple[LoopSite, ...]
"""The loops that are open at an update, outermost first. They may lie in several functions and modules."""

_TRAINERS = {"transformers.": "transformers", "lightning.pytorch.": "Lightning", "pytorch_lightning.": "Lightning"}


def trainer_of(nest: Nest) -> str:
    """Return the name of the library whose `Trainer` has a nest's outermost loop, or ""."""
    return next((name for prefix, name in _TRAINERS.items() if nest[0].module.startswith(prefix)), "")


@dataclass(frozen=True)
class LoopPlan:
    """What a rank does about an update that neither `outlast.run` nor a trainer's integration makes.

    Attributes:
        nests: The loops that are known to train. A rank makes these resumable, and looks for further ones.
        obstacle: Why this launch can't run such a script, and what to do about it, or "".
        hides_rank: Whether a single rank runs without torchrun's variables, which would mislead the script.
        needs_rank: Whether a start without those variables has shown that the script must keep them.
        has_trained_with_rank: Whether it is known to train with them, so that any failure without them shows that.
        manual: The indices of the nests that update their weights without `torch.optim`.
        callers: The loops of the nests that take their items from a generator in which the next loops are.
        probes: The lines under which those loops only make trial steps before the first training.
        includes_trainers: Whether the loops of a transformers or Lightning trainer count as the script's own.
        needs_integration: Whether they have turned out to be impossible to rewrite.
        spawned_ranks: The number of ranks that the script starts with `torch.multiprocessing.spawn`, or 0.
        abandoned_spawns: Its earlier values. Children of those numbers aren't the ones that train.
        seeds_each_rank: Whether the ranks have different default seeds. In a run of 0.7.0, they have the same.
    """

    nests: tuple[Nest, ...] = ()
    obstacle: str = ""
    hides_rank: bool = False
    needs_rank: bool = False
    manual: tuple[int, ...] = ()
    callers: tuple[LoopSite, ...] = ()
    probes: tuple[ProbeSite, ...] = ()
    includes_trainers: bool = False
    needs_integration: bool = False
    spawned_ranks: int = 0
    abandoned_spawns: tuple[int, ...] = ()
    seeds_each_rank: bool = False
    has_trained_with_rank: bool = False

    def is_manual(self, nest: Nest) -> bool:
        """Return whether one of the nests updates its weights without `torch.optim`."""
        return self.nests.index(nest) in self.manual

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> "LoopPlan":
        """Build a plan from the result of `dataclasses.asdict`."""
        nests = tuple(tuple(LoopSite(**site) for site in nest) for nest in values["nests"])
        manual = tuple(values.get("manual", ()))
        callers = tuple(LoopSite(**site) for site in values.get("callers", ()))
        probes = tuple(ProbeSite(**site) for site in values.get("probes", ()))
        plan = cls(nests, values["obstacle"], values["hides_rank"], values["needs_rank"], manual, callers, probes)
        return replace(
            plan,
            includes_trainers=values.get("includes_trainers", False),
            needs_integration=values.get("needs_integration", False),
            spawned_ranks=values.get("spawned_ranks", 0),
            abandoned_spawns=tuple(values.get("abandoned_spawns", ())),
            seeds_each_rank=values.get("seeds_each_rank", False),
            has_trained_with_rank=values.get("has_trained_with_rank", False),
        )
