"""Detection and isolation of the changes that hooks and `training_step` make to a module's weights."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from outlast.errors import UserError
from outlast.state.tracking.snapshot import is_equal_array

_SAMPLES = 16
_SPARE_BYTES = 256 << 20
MAX_WRITABLE_BYTES = 4 << 30
"""The total size of the parameters that are copied to undo the writes of `training_step`."""


def is_dense(tensor: Tensor) -> bool:
    """Return whether a tensor has ordinary memory that can be read and copied."""
    is_strided = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided
    return is_strided and not (tensor.is_nested or tensor.is_meta or tensor.is_quantized)


def tensor_signature(tensor: Tensor) -> tuple[Any, ...] | None:
    """Return a value that changes when a tensor is written to, or None for a tensor that isn't dense.

    Writes through `.data` don't increment the version counter, so a few elements are part of the signature.
    """
    if not is_dense(tensor):
        return None
    data = tensor.detach()
    flat = data.view(-1) if data.is_contiguous() else data[(0,) * (data.dim() - 1)]
    sample = flat[:: len(flat) // _SAMPLES + 1].tolist()
    return 0 if tensor.is_inference() else tensor._version, tensor.shape, repr(sample)


class Weights:
    """A module's parameters and persistent buffers by name, with methods that detect writes to them."""

    def __init__(self, module: nn.Module) -> None:
        self.tensors: dict[str, Tensor] = {}
        for prefix, layer in module.named_modules(prefix="module"):
            for name, tensor in (layer._parameters | layer._buffers).items():
                if tensor is not None and name not in layer._non_persistent_buffers_set:
                    self.tensors[f"{prefix}.{name}"] = tensor

    def signatures(self) -> dict[str, Any]:
        """Return a cheap summary (version, shape, a few elements) of each tensor, for detecting later writes."""
        return {name: tensor_signature(tensor) for name, tensor in self.tensors.items()}

    def changed(self, signatures: dict[str, Any]) -> list[str]:
        """Return the names of the tensors that were written to since `signatures` were taken."""
        return [name for name, signature in self.signatures().items() if signature != signatures.get(name)]

    def overwritten(self, signatures: dict[str, Any]) -> list[str]:
        """Return the names of the tensors whose version and contents have both changed. Faster than `changed`."""
        suspects = [(n, t, s) for n, t in self.tensors.items() if (s := signatures.get(n)) and t._version != s[0]]
        return [name for name, tensor, old in suspects if (tensor_signature(tensor) or old)[1:] != old[1:]]


class StagedWeights:
    """Points weights at temporary copies, so that hooks can change them while peers fetch the committed values.

    The changes reach the original storage in `commit`, after the step's all-reduce.
    """

    def __init__(self, tensors: Collection[Tensor] = ()) -> None:
        self._other = {tensor: tensor.data.clone() for tensor in tensors}
        self._swap()

    def _swap(self) -> None:
        for tensor, other in self._other.items():
            self._other[tensor], tensor.data = tensor.data, other

    @contextmanager
    def swapped(self) -> Iterator[None]:
        """Context manager that switches the weights between their hook-modified and their committed values."""
        self._swap()
        try:
            yield
        finally:
            self._swap()

    def discard(self) -> None:
        """Point the weights at their original storage again, which has none of the changes."""
        self._swap()
        self._other = {}

    def commit(self) -> None:
        """Write the hook-modified copies of the weights back into their original storage."""
        with torch.no_grad():
            for tensor, original in self._other.items():
                tensor.data = original.copy_(tensor.data)
        self._other = {}


def writable_parameters(module: nn.Module, trained: Collection[Tensor]) -> tuple[list[Tensor], list[Tensor]]:
    """Return the parameters to which `training_step` may write: those in `trained`, and the others.

    A teacher is about as large as its student. If the others are much larger, as under LoRA, none of them is returned.
    Nothing is returned for a model above `MAX_WRITABLE_BYTES`.
    """
    ids, dense = set(map(id, trained)), list[Tensor](filter(is_dense, module.parameters()))
    students, others = [p for p in dense if id(p) in ids], [p for p in dense if id(p) not in ids]
    if _size(others) > 2 * _size(students) + _SPARE_BYTES:
        others = []
    return (students, others) if _size([*students, *others]) <= MAX_WRITABLE_BYTES else ([], [])


def _size(tensors: Collection[Tensor]) -> int:
    return sum(tensor.nbytes for tensor in tensors)


@contextmanager
def recording_writes(parameters: Collection[Tensor], are_expected: bool) -> Iterator[dict[Tensor, Tensor]]:
    """Context manager that leaves some parameters as they were, and gives a dictionary that receives their new values.

    Args:
        parameters: The parameters.
        are_expected: Whether the block is known to write to some. It then gets copies, so that peers still fetch the
            committed values, and all count as written. Otherwise they are compared with copies in host memory.

    Raises:
        UserError: The block has written to a parameter's memory through another tensor, and so not to its copy.
    """
    writes: dict[Tensor, Tensor] = {}
    if are_expected:
        signatures, staged = [tensor_signature(p.data) for p in parameters], StagedWeights(parameters)
        try:
            yield writes
            writes |= {p: p.data for p in parameters}
        finally:
            staged.discard()
        if signatures != [tensor_signature(p.data) for p in parameters]:
            raise UserError(
                "training_step writes to a weight through a tensor that it took from the parameter earlier, such as a "
                "stored p.data: expected a write through the parameter; or move that code to on_train_batch_end"
            )
        return
    originals = [(p, p.data, p.data.to("cpu", copy=True)) for p in parameters]
    yield writes
    for p, memory, values in originals:
        if not is_equal_array(p.data.cpu(), values):
            writes[p] = p.data.clone()
            p.data = memory.copy_(values)
