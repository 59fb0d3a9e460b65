"""What a launcher and its ranks know about the training loops of a script that doesn't call outlast. Imports no torch.

See `outlast.programs.loops` for the mechanism. These values are stored with the run, so their fields are a format.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class LoopSite:
    """Identifies a `for` or `while` statement without its line, so that edits around it don't matter.

    Attributes:
        module: The name of its module, which is `__main__` for a script.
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


Nest = tuple[LoopSite, ...]
"""The loops that are open at an optimizer step, outermost first. They may lie in several functions and modules."""


@dataclass(frozen=True)
class LoopPlan:
    """What a rank does about an optimizer step that neither `outlast.run` nor a supported trainer makes.

    Attributes:
        nests: The loops that are known to train. A rank makes these resumable, and looks for further ones.
        obstacle: Why this launch can't run such a script, and what to do about it, or "".
        is_warm_up: Whether a trainer or `outlast.run` has turned out to follow those steps, which then don't count.
        hides_rank: Whether a single rank runs without torchrun's variables, which would mislead the script.
        needs_rank: Whether a start without those variables has shown that the script must keep them.
    """

    nests: tuple[Nest, ...] = ()
    obstacle: str = ""
    is_warm_up: bool = False
    hides_rank: bool = False
    needs_rank: bool = False

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> "LoopPlan":
        """Build a plan from the result of `dataclasses.asdict`."""
        nests = tuple(tuple(LoopSite(**site) for site in nest) for nest in values["nests"])
        return cls(nests, values["obstacle"], values["is_warm_up"], values["hides_rank"], values["needs_rank"])
