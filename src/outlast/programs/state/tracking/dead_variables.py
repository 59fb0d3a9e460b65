"""Finds the variables that hold large tensors, and that a script will assign before it reads them again.

The last batch's logits are the usual example. Saving them could make a checkpoint several times as large, and a
snapshot would keep them in a GPU's memory while the next ones are computed.

The bytecode shows which instructions can follow the current one. It doesn't show a read through `eval`.
"""

import dis
from functools import lru_cache
from itertools import islice
from types import CodeType, FrameType
from typing import Any

from torch import Tensor

MIN_ELEMENTS = 1 << 16
"""A smaller value is saved anyway, so that an edited script can still read it."""
_MAX_ITEMS = 64
_VARIABLE_OPERATIONS = ("_FAST", "_NAME", "_GLOBAL", "_DEREF")
_READERS_OF_ALL = ("locals", "globals")
_STORES = ("STORE_FAST", "STORE_NAME", "STORE_FAST_STORE_FAST")


def dead_variables(frame: FrameType) -> set[str]:
    """Return the names of such variables in a running function, or in a module whose top level is running."""
    large = (name for name, value in [*frame.f_locals.items()] if _is_large_result(value))
    return {name for name in large if is_dead_variable(frame, name)}


def is_dead_variable(frame: FrameType, name: str) -> bool:
    """Return whether a running function or module will assign one of its variables before it reads it again."""
    return not (_is_read_elsewhere(frame.f_code, name) or _is_read_next(frame.f_code, frame.f_lasti, name))


def _is_large_result(value: Any) -> bool:
    """Return whether a value is a large tensor, or a model's output that has one, such as that of transformers."""
    if type(value) is Tensor:
        return value.numel() >= MIN_ELEMENTS
    if not issubclass(type(value), dict | tuple | list):
        return False
    base: Any = next(base for base in (dict, tuple, list) if issubclass(type(value), base))
    items = islice(dict.values(value) if base is dict else base.__iter__(value), _MAX_ITEMS)
    return any(type(item) is Tensor and item.grad_fn is not None and item.numel() >= MIN_ELEMENTS for item in items)


@lru_cache(1024)
def _is_read_elsewhere(code: CodeType, name: str) -> bool:
    """Return whether the functions and classes in some code may use one of its variables."""
    if name in (*code.co_cellvars, *code.co_freevars):
        return True
    is_global = name not in code.co_varnames
    return is_global and any(_uses_global(each, name) for each in code.co_consts if type(each) is CodeType)


def _uses_global(code: CodeType, name: str) -> bool:
    instructions = dis.get_instructions(code)
    if any(each.argval in (name, "globals") and each.opname.endswith(("_GLOBAL", "_NAME")) for each in instructions):
        return True
    return any(_uses_global(each, name) for each in code.co_consts if type(each) is CodeType)


@lru_cache(1024)
def _is_read_next(code: CodeType, position: int, name: str) -> bool:
    """Return whether any path from an instruction uses a variable before it assigns it.

    Each instruction is taken to lead to the following one too, even if it always jumps. That can only add paths.
    """
    bytecode: Any = dis.Bytecode(code)
    instructions = {each.offset: each for each in bytecode}
    pending = [max(offset for offset in instructions if offset <= position)]
    seen = set[int]()
    while pending:
        offset = pending.pop()
        if offset in seen or offset not in instructions:
            continue
        seen.add(offset)
        instruction = instructions[offset]
        names = instruction.argval if type(instruction.argval) is tuple else (instruction.argval,)
        if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME") and instruction.argval in _READERS_OF_ALL:
            return True
        if any(part in instruction.opname for part in _VARIABLE_OPERATIONS) and name in names:
            if instruction.opname in _STORES or (instruction.opname == "STORE_FAST_LOAD_FAST" and names[0] == name):
                continue
            return True
        pending += [instruction.end_offset, instruction.jump_target]
        pending += [entry.target for entry in bytecode.exception_entries if entry.start <= offset < entry.end]
    return False
