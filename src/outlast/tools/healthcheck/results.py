"""The result types of the hardware check. Does not import torch."""

from collections import Counter
from dataclasses import dataclass, field

MULTI_CORE = "cores together"
"""The `Component.category` of several CPU cores that are tested together in one multithreaded computation."""


@dataclass(frozen=True, order=True)
class Component:
    """A piece of hardware that is tested separately: one core, one GPU, or several cores working together."""

    category: str
    """The type of hardware: "core", "GPU" or `MULTI_CORE`."""
    kind: str
    """The hardware model. Components of the same kind must compute bitwise identical results."""
    indices: tuple[int, ...]
    """The indices of the cores or of the GPU. Only a `MULTI_CORE` component has more than one."""


@dataclass
class MemoryResult:
    """The result of a memory test."""

    num_bytes: int = 0
    num_passes: int = 0
    wrong_bytes: int = 0
    """The total size of the rows that didn't read back as written."""


@dataclass
class CheckResult:
    """The results of the computation and memory tests on one core, GPU or set of cores."""

    results: dict[str, Counter[str]]
    """For each workload, how often each result hash occurred."""
    memory: MemoryResult = field(default_factory=MemoryResult)


@dataclass(frozen=True)
class WorkerFailure:
    """The reason why the process that tested a core or GPU returned no result."""

    reason: str
