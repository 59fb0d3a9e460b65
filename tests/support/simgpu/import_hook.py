"""Installs the simulator while torch is being imported. A process that doesn't import torch is unaffected."""

import importlib
import sys

_STEPS = {
    "torch._C": "simgpu.library",  # torch looks for a CUDA backend only once
    "torch.cuda": "simgpu.cuda_bindings",
    "torch.distributed.distributed_c10d": "simgpu.nccl",
    "bitsandbytes.backends.cuda.ops": "simgpu.bitsandbytes_library",
    "trl.trainer": "simgpu.without_triton",
}
"""For a module of torch or a library, the module whose `install` must run just before it is imported."""


class TorchImportHook:
    """A finder that observes imports, and leaves them to the other finders."""

    def __init__(self) -> None:
        self._remaining = dict(_STEPS)

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if step := self._remaining.pop(name, None):
            importlib.import_module(step).install()


def is_installed() -> bool:
    """Return whether torch has, or will have, simulated GPUs in this process."""
    return any(isinstance(finder, TorchImportHook) for finder in sys.meta_path)


def install() -> None:
    """Add the hook to this process, unless it is there already."""
    if not is_installed():
        assert "torch" not in sys.modules, "the simulated GPU must be installed before torch is imported"
        sys.meta_path.insert(0, TorchImportHook())
