"""The modules in which `torch.compile` and activation checkpointing wrap a module, which rename its tensors."""

from contextlib import ExitStack
from typing import Any

_WRAPPED = ("_orig_mod", "_checkpoint_wrapped_module")


def unwrap(value: Any) -> Any:
    """Return the module inside any number of wrappers. Return any other value as it is."""
    children = getattr(value, "__dict__", {}).get("_modules")
    return next((unwrap(children[name]) for name in _WRAPPED if isinstance(children, dict) and name in children), value)


def unwrapped_name(name: str) -> str:
    """Return the dotted name that a submodule or tensor would have without wrappers."""
    return ".".join(part for part in name.split(".") if part not in _WRAPPED)


def unwrapped_repr(module: Any) -> str:
    """Return the `repr` that a module would have without wrappers."""
    with ExitStack() as stack:
        for parent in [*module.modules()]:
            for name, child in [*parent._modules.items()]:
                if (inner := unwrap(child)) is not child:
                    stack.callback(parent._modules.update, {name: child})
                    parent._modules[name] = inner
        return repr(unwrap(module))
