"""Restoring `torch.nn.utils.prune` when a state is loaded: pruning renames parameters and adds a hook."""

from collections.abc import Collection, Mapping, Sequence

from torch import nn
from torch.distributed.tensor import DTensor
from torch.nn.utils import prune


def is_renamed(name: str, parameters: Collection[str]) -> bool:
    """Return whether `parameters` has `name` with pruning's `_orig` suffix added or removed."""
    return f"{name}_orig" in parameters or name.removesuffix("_orig") in parameters


def match_parameters(modules: Mapping[str, nn.Module], parameters: Sequence[str], buffers: Collection[str]) -> None:
    """Prune exactly the parameters that are pruned in a stored state, and put all parameters in the stored order.

    Args:
        modules: All submodules, by name.
        parameters: Names of the stored parameters.
        buffers: Names that include those of the stored buffers. The caller loads the masks.
    """
    position = {name: i for i, name in enumerate(parameters)}
    for prefix, module in modules.items():
        for name in [*module._parameters]:
            path = f"{prefix}.{name}"
            base = name.removesuffix("_orig")
            if path in position:
                continue
            if f"{path}_orig" in position and f"{path}_mask" in buffers:
                prune.identity(module, name)
            elif f"{prefix}.{base}" in position and f"{base}_mask" in module._buffers:
                module.get_buffer(f"{base}_mask").fill_(1)  # a frozen parameter may not be stored, so keep its values
                prune.remove(module, base)
        stored = [name for name in module._parameters if f"{prefix}.{name}" in position]
        ordered = sorted(stored, key=lambda name: position[f"{prefix}.{name}"])
        for name in ordered if ordered != stored else ():
            module._parameters[name] = module._parameters.pop(name)


def apply_masks(modules: Mapping[str, nn.Module]) -> None:
    """Recompute the pruned tensors from the loaded parameters and masks."""
    for module in modules.values():
        is_sharded = any(isinstance(p, DTensor) for p in module._parameters.values())  # masked in forward
        for hook in () if is_sharded else module._forward_pre_hooks.values():
            if isinstance(hook, prune.BasePruningMethod):
                hook(module, ())
