"""Finds the generators in the headers of training loops that take part in the training, as by running callbacks.

A resume skips a header's earlier items, without the passes that they led to. That suits a source of data. But a
generator that goes on after its `yield` to validate, or to read what the pass has computed, would then fail, or draw
wrong conclusions. So its own loops join the nest, and the loop over it becomes their caller; see `caller_items.py`.
"""

import ast
import types
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from typing import Any

from torch import nn
from torch.optim import Optimizer

from outlast.config.context.loop_plan import LoopPlan, LoopSite, Nest
from outlast.programs.data.positions.iterator_parts import parts_of
from outlast.programs.data.streams.hidden_state import children_of, reachable
from outlast.programs.loops import source
from outlast.programs.loops.caller_items import passes_items_on
from outlast.programs.loops.discovery import open_loops_of
from outlast.utils.user_sources import is_user_module


def loops_behind(items: Iterator[Any], packages: Collection[str], is_innermost: bool) -> Nest:
    """Return the loops from which a header's generator has just yielded, if that takes part in the training.

    Args:
        items: The iterator of the header.
        packages: The installed packages that count as part of the script.
        is_innermost: Whether it gives the batches. Most generators there only clear a buffer or count after a `yield`,
            and may hold a reader that can't be stored. So one of those takes part only if it then uses a model.
    """
    generators = [part for part in parts_of(items) if isinstance(part, types.GeneratorType)]
    if len(generators) != 1 or not passes_items_on(items):
        return ()
    frame = generators[0].gi_frame
    if frame is None or generators[0].gi_yieldfrom is not None:
        return ()
    module = str(frame.f_globals.get("__name__"))
    loops = open_loops_of(frame) if is_user_module(module) or module.partition(".")[0] in packages else []
    if not loops:
        return ()
    later = source.nodes_after(loops[0].node, frame.f_lineno)
    if is_innermost:
        takes_part = _uses_model(frame, later)
    else:
        takes_part = any(isinstance(node, ast.Call | ast.If) for node in later)
    return tuple(loop.site for loop in loops) if takes_part else ()


def with_loops_behind(plan: LoopPlan, nest: Nest, behind: dict[LoopSite, Nest]) -> LoopPlan:
    """Return a plan in which some loops of a nest are the callers of further ones."""
    longer = tuple(each for site in nest for each in (site, *behind.get(site, ())))
    if len({*longer}) < len(longer):  # the cursor can't tell two executions of one loop apart
        return plan
    nests = tuple(longer if each == nest else each for each in plan.nests)
    return replace(plan, nests=nests, callers=(*plan.callers, *behind))


def _uses_model(frame: types.FrameType, nodes: Sequence[ast.AST]) -> bool:
    """Return whether the variables in some of a frame's code lead to a trainable module or to an optimizer."""
    variables = {**frame.f_globals, **frame.f_locals}
    roots = [variables.get(node.id) for node in nodes if isinstance(node, ast.Name)]
    for _, value in reachable(*roots, children=_children_and_globals):
        if issubclass(type(value), Optimizer):
            return True
        if issubclass(type(value), nn.Module) and any(p.requires_grad for p in value.parameters()):
            return True
    return False


def _children_and_globals(owner: Any) -> list[tuple[Any, Any]]:
    children = children_of(owner)
    if type(owner) is types.FunctionType and is_user_module(owner.__module__):
        children += [(name, owner.__globals__.get(name)) for name in owner.__code__.co_names]
    return children
