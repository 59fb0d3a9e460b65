"""Finds DDP's communication hooks, which have no part in outlast's exchange of gradients."""

from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel

_BFLOAT16_HOOKS = ("bf16_compress_hook", "bf16_compress_wrapper")


def registered_hooks(modules: Iterable[nn.Module]) -> list[str]:
    """Return the names of the hooks of all DDP wrappers in some modules."""
    wrappers = [each for module in modules for each in module.modules() if isinstance(each, DistributedDataParallel)]
    # DDP's logger is the only record of a hook that is built into its C++ reducer.
    records = [wrapper._get_ddp_logging_data() for wrapper in wrappers if wrapper.logger is not None]
    return [name for record in records if (name := record.get("comm_hook"))]


def accelerator_hooks(accelerator: Any) -> list[str]:
    """Return the names of the hooks that an Accelerator gives a DDP wrapper. With one rank, it creates no wrapper."""
    names = list[str]()
    if accelerator.ddp_handler is not None:
        wrapper = SimpleNamespace(register_comm_hook=lambda state, hook: names.append(hook.__qualname__))
        accelerator.ddp_handler.register_comm_hook(wrapper)
    return names


def describe_hook(name: str) -> str:
    """Return the warning about a hook."""
    text = f"outlast exchanges the gradients without the communication hook {name}: remove the hook"
    if name.partition(".")[0] in _BFLOAT16_HOOKS:
        return f"{text}, and use --fault_tolerance.codec=bf16 to send them in bfloat16"
    return f"{text}, and make any change to the gradients after the loop over the microbatches"
