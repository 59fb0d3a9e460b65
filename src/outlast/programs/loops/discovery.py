"""Finds a script's training loops, by looking at the stack during an optimizer step.

Two kinds of open loops aren't part of the nest:

- A loop in which the optimizer was created, such as one over folds or seeds. Each of its passes is a training.
- A loop that the backward pass wasn't in, such as one over a list of optimizers. Its passes are parts of one step.
"""

import ast
import functools
import linecache
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import CodeType
from typing import Any, NamedTuple

import torch
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from outlast.config.context.loop_plan import LoopSite
from outlast.programs.loops import source
from outlast.utils.patching import replaced
from outlast.utils.user_program import Program


class _Call(NamedTuple):
    """A frame on the stack. It doesn't refer to the frame itself, which would keep its tensors alive."""

    frame_id: int
    code: CodeType
    module: str
    line: int


@dataclass(frozen=True)
class FoundLoop:
    """A loop that is open in a frame."""

    site: LoopSite
    node: source.Loop
    frame_id: int
    file: str

    def __str__(self) -> str:
        return f"`{source.describe_header(self.node)}` ({Path(self.file).name}:{self.node.lineno})"


class LoopFinder:
    """Observes where a script creates its optimizers and calls `backward`, and derives the nest of a step from that."""

    def __init__(self) -> None:
        self._at_creation = WeakIdKeyDictionary()
        """The stack at the creation of each optimizer."""
        self._at_backward: Sequence[_Call] = ()
        self.is_paused = False
        """Whether backward passes go unobserved, because something already manages the training."""

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Context manager in which the script is observed. PyTorch has no hook for either event."""
        initialize = Optimizer.__init__
        backward = torch.autograd.backward

        @functools.wraps(initialize)
        def note_creation(optimizer: Optimizer, *args: Any, **kwargs: Any) -> None:
            initialize(optimizer, *args, **kwargs)
            self._at_creation[optimizer] = _stack()

        @functools.wraps(backward)
        def note_backward(*args: Any, **kwargs: Any) -> None:
            if not self.is_paused:
                self._at_backward = _stack()
            backward(*args, **kwargs)

        with replaced(Optimizer, "__init__", note_creation), replaced(torch.autograd, "backward", note_backward):
            yield

    def nest_of_step(self, optimizer: Optimizer) -> list[FoundLoop]:
        """Return the training loops around the step that an optimizer is making now, outermost first."""
        loops = _open_loops(_stack())
        first = _count_shared(loops, _open_loops(self._at_creation.get(optimizer) or ()))
        end = _count_shared(loops, _open_loops(self._at_backward))
        nest = loops[first:end] or loops[first:]
        return [*{loop.site: loop for loop in nest}.values()]  # a recursive function has the same loop several times


def _stack() -> list[_Call]:
    """Return the calling thread's frames below the script's start, outermost first, except for torch's and ours."""
    calls = list[_Call]()
    frame = sys._getframe(1)
    while frame and frame.f_code is not Program.run.__code__:
        spec = frame.f_globals.get("__spec__")  # which has the real name of a module that `-m` has started
        module = str(getattr(spec, "name", None) or frame.f_globals.get("__name__"))
        if module.partition(".")[0] not in ("torch", "outlast") or module.startswith("outlast.examples."):
            calls.append(_Call(id(frame), frame.f_code, module, frame.f_lineno or 0))
        frame = frame.f_back
    return calls[::-1]


def _open_loops(stack: Sequence[_Call]) -> list[FoundLoop]:
    found = list[FoundLoop]()
    for call in stack:
        file = call.code.co_filename
        scope = call.code.co_qualname.replace(".<locals>", "").removeprefix("<module>")
        for site, node in _loops_of_file(file, call.module).items():
            if site.scope == scope and source.is_in_body(node, call.line):
                found.append(FoundLoop(site, node, call.frame_id, file))
    return found


@functools.cache
def _loops_of_file(file: str, module: str) -> dict[LoopSite, source.Loop]:
    """Return the loops of a source file. Code that has no file, as from `exec`, has none that could be rewritten."""
    try:
        return source.loops_in(ast.parse("".join(linecache.getlines(file))), module) if Path(file).is_file() else {}
    except (SyntaxError, ValueError):
        return {}


def _count_shared(first: Sequence[FoundLoop], second: Sequence[FoundLoop]) -> int:
    """Return how many loops two stacks have in common, from the outermost on."""
    differing = (i for i, (a, b) in enumerate(zip(first, second, strict=False)) if a != b)
    return next(differing, min(len(first), len(second)))
