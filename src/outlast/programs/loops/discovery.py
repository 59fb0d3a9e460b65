"""Finds a script's training loops, by looking at the stack during an update.

An *update* is the step of a `torch.optim` optimizer. In a script that has none, it is a backward pass whose weights the
script has changed since an earlier one; see `manual_updates.py`. Three kinds of open loops aren't part of the nest:

- A loop in which the optimizer or those weights were created, such as one over folds or seeds. Each of its passes is a
  training. If that leaves no loop, the script has built them in its first step, and all loops count.
- A loop that the backward pass wasn't in, such as one over a list of optimizers. Its passes are parts of one step.
- An inner loop that is entered anew for each manual update. It would make each step pay for a pass of an outer loop.

If a loop of the nest yields, the `for` loop that drives its generator is part of the nest too; see `caller_items.py`.
"""

import ast
import dis
import functools
import inspect
import itertools
import linecache
import sys
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.weak import WeakIdKeyDictionary

from outlast.config.context.loop_plan import LoopPlan, LoopSite, Nest
from outlast.programs.loops import source
from outlast.programs.loops.backward_passes import BackwardPass, is_in_backward_pass, reporting_backward_passes
from outlast.programs.loops.manual_updates import ManualUpdates
from outlast.utils.patching import replaced
from outlast.utils.user_program import is_program_start
from outlast.utils.user_sources import is_user_module

_NUM_OBSERVED_UPDATES = 3
"""Two wouldn't do, because an inner loop may happen to end between them."""
_Place = tuple[tuple[CodeType, int], ...]
"""The code and the line of each frame on a stack."""


class _Call(NamedTuple):
    """A frame on the stack. It doesn't refer to the frame itself, which would keep its tensors alive."""

    frame_id: int
    code: CodeType
    module: str
    line: int
    operation: str


@dataclass(frozen=True)
class FoundLoop:
    """A loop that is open in a frame.

    Attributes:
        is_caller: Whether it is waiting for its next item. Any other is running its body.
        caller: The loop that gets what the frame yields, if there is one.
    """

    site: LoopSite
    node: source.Loop
    frame_id: int
    file: str
    is_caller: bool = False
    caller: LoopSite | None = None

    def __str__(self) -> str:
        return f"`{source.describe_header(self.node)}` ({Path(self.file).name}:{self.node.lineno})"


@dataclass(frozen=True)
class Update:
    """An update that a script is making.

    Attributes:
        loops: The training loops around it, outermost first.
        is_manual: Whether it is made without `torch.optim`.
    """

    loops: Sequence[FoundLoop]
    is_manual: bool

    @property
    def nest(self) -> Nest:
        """The sites of the loops."""
        return tuple(loop.site for loop in self.loops)

    def added_to(self, plan: LoopPlan) -> LoopPlan:
        """Return a plan that also has this update's loops."""
        manual = (*plan.manual, len(plan.nests)) if self.is_manual else plan.manual
        callers = (*plan.callers, *(loop.site for loop in self.loops if loop.is_caller))
        return replace(plan, nests=(*plan.nests, self.nest), manual=manual, callers=callers)


class LoopFinder:
    """Observes where a script creates its weights and optimizers, and where it makes backward passes and updates.

    Args:
        is_watching: Returns False while something already manages the training.
        on_update: Called with each other update.
    """

    def __init__(self, is_watching: Callable[[], bool], on_update: Callable[[Update], None]) -> None:
        self._is_watching = is_watching
        self._on_update = on_update
        self._at_creation = WeakIdKeyDictionary()
        """The stack at the creation of each optimizer and each parameter."""
        self._at_backward: Sequence[_Call] = ()
        self._manual_updates = ManualUpdates()
        self._changed_weight = dict[_Place, Tensor]()
        """For each backward pass that a manual update is known to follow, the weight that was created first."""
        self._first_updates = dict[_Place, list[tuple[FrameType, list[FoundLoop]]]]()
        self._update_at = dict[_Place, Update]()

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Context manager in which the script is observed. PyTorch has no hook for the creation of an optimizer."""
        initialize = Optimizer.__init__

        @functools.wraps(initialize)
        def note_creation(optimizer: Optimizer, *args: Any, **kwargs: Any) -> None:
            initialize(optimizer, *args, **kwargs)
            self._at_creation[optimizer] = _stack()
            self._manual_updates.optimizers.add(optimizer)

        with (
            replaced(Optimizer, "__init__", note_creation),
            register_module_parameter_registration_hook(self._on_parameter),
            register_optimizer_step_pre_hook(self._on_step),
            reporting_backward_passes(self._on_backward),
        ):
            yield

    def _on_parameter(self, module: object, name: str, parameter: Tensor) -> None:
        if self._is_watching() and parameter not in self._at_creation:
            self._at_creation[parameter] = _stack()

    def _on_step(self, optimizer: Optimizer, *_: object) -> None:
        if self._is_watching():
            report: Any = torch.compiler.disable(self._report_step)  # tracing it would print warnings
            report(optimizer)

    def _report_step(self, optimizer: Optimizer) -> None:
        self._manual_updates.clear()
        stack = self._at_backward if is_in_backward_pass() else _stack()
        self._on_update(Update(self._nest_of(stack, optimizer), is_manual=False))

    def _on_backward(self, backward: BackwardPass) -> None:
        if not self._is_watching():
            self._manual_updates.clear()
            return
        self._at_backward = stack = _stack()
        place = tuple((call.code, call.line) for call in stack)
        if place not in self._changed_weight:
            weights = self._manual_updates.changed_weights(place, backward.roots)
            if not weights:
                return
            self._changed_weight[place] = max(weights, key=lambda weight: len(self._nest_of(stack, weight)))
        if place not in self._update_at:
            self._observe_manual_update(place, self._nest_of(stack, self._changed_weight[place]))
        if place in self._update_at:
            self._on_update(self._update_at[place])

    def _observe_manual_update(self, place: _Place, nest: list[FoundLoop]) -> None:
        """Decide on the loops of a manual update, once it is known which of them stay open from one to the next."""
        # A frame refers to its callers, and keeping it prevents later frames from getting their ids.
        seen = self._first_updates.setdefault(place, [])
        seen.append((sys._getframe(), nest))
        depth = max((_count_shared(a, b) for (_, a), (_, b) in itertools.pairwise(seen)), default=0)
        if len(nest) > 1 and depth < len(nest) and len(seen) < _NUM_OBSERVED_UPDATES:
            return
        del self._first_updates[place]
        if depth and not nest[depth - 1].is_caller:
            nest = nest[:depth]
        self._update_at[place] = Update(nest, is_manual=True)

    def _nest_of(self, stack: Sequence[_Call], updated: Optimizer | Tensor) -> list[FoundLoop]:
        """Return the training loops among those that are open on a stack, outermost first."""
        loops = _open_loops(stack)
        first = _count_shared(loops, _open_loops(self._at_creation.get(updated) or ()))
        end = _count_shared(loops, _open_loops(self._at_backward))
        for part in (slice(first, end), slice(first, None), slice(0, end)):
            nest = _with_callers(loops[: part.start], loops[part])
            if nest:
                break
        return [*{loop.site: loop for loop in nest}.values()]  # a recursive function has the same loop several times


def open_loops_of(frame: FrameType) -> list[FoundLoop]:
    """Return the loops that are open in one frame, outermost first."""
    return _open_loops([_call_of(frame)])


def is_in_loop_without_source() -> bool:
    """Return whether this thread is in a loop that `exec` has compiled from a string, and that can't be rewritten."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if is_program_start(frame):
            break
        file = frame.f_code.co_filename
        if file.startswith("<frozen ") or Path(file).exists():
            continue
        jumps = (each for each in dis.get_instructions(frame.f_code) if each.opname == "JUMP_BACKWARD")
        if any(jump.argval <= frame.f_lasti <= jump.offset for jump in jumps):
            return True
    return False


def _call_of(frame: FrameType) -> _Call:
    operation = dis.opname[frame.f_code.co_code[frame.f_lasti]]
    return _Call(id(frame), frame.f_code, _module_of(frame), frame.f_lineno or 0, operation)


def _stack() -> list[_Call]:
    """Return the calling thread's frames below the script's start, outermost first, except for torch's and ours."""
    calls = list[_Call]()
    frame = sys._getframe(1)
    while frame and not is_program_start(frame):
        module = _module_of(frame)
        if module.partition(".")[0] not in ("torch", "outlast") or module.startswith("outlast.examples."):
            calls.append(_call_of(frame))
        frame = frame.f_back
    return calls[::-1]


def _module_of(frame: FrameType) -> str:
    """Return the name that a frame's module has in a `LoopSite`."""
    variables = frame.f_globals
    if name := getattr(variables.get("__spec__"), "name", None):  # the real name, even if `-m` has started it
        return str(name)
    if variables.get("__loader__"):
        return str(variables.get("__name__"))
    return source.name_of_file(frame.f_code.co_filename)


def _open_loops(stack: Sequence[_Call]) -> list[FoundLoop]:
    found = list[FoundLoop]()
    caller = None
    for call in stack:
        is_generator = bool(call.code.co_flags & inspect.CO_GENERATOR)
        if not is_generator:
            caller = None
        file = call.code.co_filename
        scope = call.code.co_qualname.replace(".<locals>", "").removeprefix("<module>")
        waiting = None
        for site, node in _loops_of_file(file, call.module).items():
            if site.scope != scope:
                continue
            if call.operation == "FOR_ITER" and source.is_in_header(node, call.line):
                waiting = FoundLoop(site, node, call.frame_id, file, is_caller=True, caller=caller)
            elif source.is_in_body(node, call.line):
                found.append(FoundLoop(site, node, call.frame_id, file, caller=caller))
        # `yield from` passes the items on, and so does a library's generator, such as that of a progress bar.
        if not is_generator or (call.operation != "SEND" and is_user_module(call.module)):
            found += [waiting] if waiting else []
            caller = waiting.site if waiting else None
    return found


def _with_callers(outer: Sequence[FoundLoop], loops: Sequence[FoundLoop]) -> list[FoundLoop]:
    """Return some loops with only the callers that they yield to, and with the `outer` loops up to those callers."""
    nest = list[FoundLoop]()
    awaited = None
    for index, loop in enumerate(reversed([*outer, *loops])):
        if loop.is_caller:
            if loop.site != awaited:
                continue
            awaited = None
        elif index >= len(loops) and not awaited:
            break
        nest.insert(0, loop)
        if source.yields(loop.node):
            awaited = loop.caller
    return nest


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
