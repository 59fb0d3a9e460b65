"""Detection and isolation of the changes that hooks and `training_step` make to a module's weights."""

import io
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from outlast.core.gradients.numerics.tensor_hash import tensor_bytes
from outlast.errors import UserError
from outlast.programs.state.tracking.snapshot import is_equal_array

_SAMPLES = 16
_SPARE_BYTES = 256 << 20
MAX_WRITABLE_BYTES = 4 << 30
"""The total size of the parameters that are copied to undo the writes of `training_step`."""


def is_dense(tensor: Tensor) -> bool:
    """Return whether a tensor has ordinary memory that can be read and copied."""
    is_strided = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided
    return is_strided and not (tensor.is_nested or tensor.is_meta or tensor.is_quantized)


def _sample(tensor: Tensor) -> Tensor:
    """Return a view of a few evenly spaced elements of a dense tensor. Call it without gradients."""
    part = tensor if tensor.is_contiguous() else tensor[(0,) * (tensor.dim() - 1)]
    size = part.numel()
    spacing = size // _SAMPLES + 1
    return part.as_strided([-(-size // spacing)], [spacing if part is tensor else spacing * part.stride(0)])


@torch.no_grad()
def sampled_contents(tensors: Sequence[Tensor]) -> list[tuple[torch.Size, bytes]]:
    """Return the shape and a few elements of each dense tensor. Those of one dtype share a wait for their device."""
    by_kind = defaultdict[tuple[torch.dtype, torch.device], dict[int, Tensor]](dict)
    for i, tensor in enumerate(tensors):
        by_kind[tensor.dtype, tensor.device][i] = _sample(tensor)
    elements: dict[int, bytes] = {}
    for (_, device), samples in by_kind.items():
        with torch.autocast(device.type, enabled=False):
            joined = io.BytesIO(tensor_bytes(torch.cat([*samples.values()]).cpu()))
        elements |= {i: joined.read(sample.nbytes) for i, sample in samples.items()}
    return [(tensor.shape, elements[i]) for i, tensor in enumerate(tensors)]


def _version(tensor: Tensor) -> int:
    return 0 if tensor.is_inference() else tensor._version


class ParameterGuard:
    """Rejects batches that write to some parameters of a module. `BatchBuffers` takes care of the buffers."""

    def __init__(self, module: nn.Module, parameters: Iterable[Tensor]) -> None:
        self._module = module
        self._parameters = [*filter(is_dense, parameters)]
        self._versions = [*map(_version, self._parameters)]
        self._contents = sampled_contents(self._parameters)

    def check(self) -> None:
        """Raise a `UserError` if a parameter has both another version and other contents than at first."""
        for p, version, contents in zip(self._parameters, self._versions, self._contents, strict=True):
            if _version(p) != version and sampled_contents([p]) != [contents]:
                names = (name for name, each in self._module.named_parameters("module") if each is p)
                name = next(names, "a parameter of the optimizer")
                raise UserError(
                    f"{name} changed while a batch was computed, but only the optimizer and hooks may change it, "
                    "because each group computes different batches: move the update to on_train_batch_end"
                )


class Weights:
    """A module's parameters and persistent buffers by name, with methods that detect writes to them."""

    def __init__(self, module: nn.Module) -> None:
        self.tensors: dict[str, Tensor] = {}
        for prefix, layer in module.named_modules(prefix="module"):
            for name, tensor in (layer._parameters | layer._buffers).items():
                if tensor is not None and name not in layer._non_persistent_buffers_set:
                    self.tensors[f"{prefix}.{name}"] = tensor

    def signatures(self) -> dict[str, Any]:
        """Return a cheap summary (version, shape, a few elements) of each dense tensor, for detecting later writes.

        Writes through `.data` don't increment the version counter, which is why it includes elements.
        """
        dense = {name: tensor for name, tensor in self.tensors.items() if is_dense(tensor)}
        contents = sampled_contents([*dense.values()])
        return {name: (_version(tensor), each) for (name, tensor), each in zip(dense.items(), contents, strict=True)}

    def changed(self, signatures: dict[str, Any]) -> list[str]:
        """Return the names of the tensors that were written to since `signatures` were taken."""
        return [name for name, signature in self.signatures().items() if signature != signatures.get(name)]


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
    ids = set(map(id, trained))
    dense = list[Tensor](filter(is_dense, module.parameters()))
    students = [p for p in dense if id(p) in ids]
    others = [p for p in dense if id(p) not in ids]
    if _size(others) > 2 * _size(students) + _SPARE_BYTES:
        others = []
    return (students, others) if _size([*students, *others]) <= MAX_WRITABLE_BYTES else ([], [])


def _size(tensors: Collection[Tensor]) -> int:
    return sum(tensor.nbytes for tensor in tensors)


@contextmanager
def recording_writes(parameters: Sequence[Tensor], are_expected: bool) -> Iterator[dict[Tensor, Tensor]]:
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
        signatures = sampled_contents(parameters)
        staged = StagedWeights(parameters)
        try:
            yield writes
            writes |= {p: p.data for p in parameters}
        finally:
            staged.discard()
        if signatures != sampled_contents(parameters):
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
