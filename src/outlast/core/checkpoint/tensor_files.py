"""The safetensors files of a checkpoint, written one tensor at a time.

`torch.distributed.checkpoint` (DCP) decides which rank writes what, and reads the files. They have the names and
contents that its `HuggingFaceStorageWriter` gives them, but that class needs two more copies of a file in memory.
"""

import json
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path

import safetensors.torch
import torch
from torch import Tensor
from torch.distributed.checkpoint.default_planner import DefaultSavePlanner, create_default_local_save_plan
from torch.distributed.checkpoint.hf_storage import HuggingFaceStorageWriter
from torch.distributed.checkpoint.planner import SavePlan, SavePlanner, TensorWriteData, WriteItem
from torch.distributed.checkpoint.state_dict_saver import _save_state_dict
from torch.distributed.checkpoint.storage import WriteResult
from torch.futures import Future

from outlast.core.checkpoint.host_buffer import HostBuffer, copy_to_host, shard_bytes
from outlast.core.gradients.numerics.tensor_hash import tensor_bytes
from outlast.core.parallel import Ranks

_FILE_BYTES = 1 << 30
"""Approximate maximum size in bytes of a tensor file."""
_LENGTH_BYTES = 8
"""The size of the number with which a safetensors file begins, and the alignment of its data."""


class CheckpointTensors:
    """This rank's shards of a checkpoint's tensors, to be written once.

    Args:
        state: The named tensors. One on the meta device stands for a tensor that another rank writes.
        buffer: Receives a copy of the shards, so that they may change during the write. If it is None, they must not.

    Attributes:
        sizes: The bytes of each unsharded tensor.
    """

    def __init__(self, state: Mapping[str, Tensor], buffer: HostBuffer | None = None) -> None:
        self.sizes = {name: t.numel() * t.itemsize for name, t in state.items()}
        state = {name: t for name, t in state.items() if not t.is_meta}
        self._plan = create_default_local_save_plan(state, is_coordinator=False)
        self._shards: dict[str, Tensor | memoryview] = {
            **(copy_to_host(state, buffer.borrow(shard_bytes(state))) if buffer else state)
        }

    def write(self, directory: Path, ranks: Ranks) -> list[Path]:
        """Write this rank's files, without syncing them, and return their paths. All ranks call this together.

        One rank writes each replicated tensor.
        """
        numbers = dict[str, int]()
        size = 0
        for name, num_bytes in self.sizes.items():
            numbers[name] = size // _FILE_BYTES + 1
            size += num_bytes // ranks.size
        writer = _StreamingWriter(directory, numbers, ranks.rank, self._shards)
        planner = _FixedPlanner(self._plan)
        # DCP's public `save` warns of `no_dist`, and the script's own filters would decide what that does.
        _save_state_dict({}, writer, planner=planner, process_group=ranks.group, no_dist=ranks.size == 1)
        return writer.paths

    def release(self) -> None:
        """Drop the shards, which frees the buffer for a heal."""
        self._shards.clear()


class _FixedPlanner(DefaultSavePlanner):
    """A save planner whose local plan was made earlier, from tensors that may have changed since."""

    def __init__(self, plan: SavePlan) -> None:
        super().__init__(flatten_state_dict=False)
        self.plan = plan

    def create_local_plan(self) -> SavePlan:
        return self.plan


class _StreamingWriter(HuggingFaceStorageWriter):
    """A storage writer that passes each shard's memory directly to its file."""

    def __init__(
        self, directory: Path, numbers: dict[str, int], rank: int, shards: dict[str, Tensor | memoryview]
    ) -> None:
        super().__init__(str(directory), numbers, save_distributed=True)
        self._directory = directory
        self._numbers = numbers
        self._rank = rank
        self._shards = shards
        self.paths = list[Path]()

    def write_data(self, plan: SavePlan, planner: SavePlanner) -> Future[list[WriteResult]]:
        files = dict[int, list[WriteItem]]()
        for item in plan.items:
            files.setdefault(self._numbers[item.index.fqn], []).append(item)
        num_files = max(self._numbers.values(), default=1)
        for number, items in files.items():
            name = f"shard-{self._rank + 1:05d}-model-{number:05d}-of-{num_files:05d}.safetensors"
            self.paths.append(self._directory / name)
            self._write_file(self._directory / name, items)
        self._shards.clear()  # now, because the other ranks may take longer
        done = Future[list[WriteResult]]()
        done.set_result([])  # only a writer that consolidates the files reads the results
        return done

    def _write_file(self, path: Path, items: Sequence[WriteItem]) -> None:
        tensors = {item.index.fqn: item.tensor_data for item in items if item.tensor_data}
        # The widest elements come first, so that each tensor is aligned.
        tensors = dict(sorted(tensors.items(), key=lambda pair: (-pair[1].properties.dtype.itemsize, pair[0])))
        with path.open("wb") as file:
            file.write(_header(tensors))
            for name in tensors:
                shard = self._shards[name]
                file.write(tensor_bytes(shard) if isinstance(shard, Tensor) else shard)


def _header(tensors: Mapping[str, TensorWriteData]) -> bytes:
    """Return the beginning of a safetensors file with these shards, including where each is in its full tensor."""
    sharding = {name: {"saved_offsets": list(t.chunk.offsets)} for name, t in tensors.items()}
    metadata = {"DCP_SHARDING_INFO": json.dumps(sharding), "DCP_VERSION": "1.0", "format": "pt"}
    entries = dict[str, object](__metadata__=metadata)
    end = 0
    for name, t in tensors.items():
        dtype = t.properties.dtype
        shape = t.chunk.sizes
        start, end = end, end + shape.numel() * dtype.itemsize
        entries[name] = {"dtype": _dtype_code(dtype), "shape": list(shape), "data_offsets": [start, end]}
    text = json.dumps(entries, separators=(",", ":"), ensure_ascii=False).encode()
    text += b" " * (-len(text) % _LENGTH_BYTES)
    return len(text).to_bytes(_LENGTH_BYTES, "little") + text


@cache
def _dtype_code(dtype: torch.dtype) -> str:
    """Return safetensors' name for a dtype. Asking the library also rejects a dtype that it couldn't read back."""
    if dtype.is_complex:
        from outlast.utils.libraries import require_library

        require_library("safetensors", "saving a complex tensor", oldest="0.7")
    file = safetensors.torch.save({"t": torch.empty(1, dtype=dtype, device="cpu")})
    return json.loads(file[_LENGTH_BYTES : -dtype.itemsize])["t"]["dtype"]
