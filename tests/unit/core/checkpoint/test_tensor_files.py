"""A checkpoint's tensor files are those that PyTorch's own writer produces."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor
from torch.distributed.checkpoint.hf_storage import HuggingFaceStorageReader, HuggingFaceStorageWriter
from torch.distributed.checkpoint.state_dict_loader import load
from torch.distributed.checkpoint.state_dict_saver import save

from outlast.core.checkpoint import piecewise_reader, tensor_files
from outlast.core.checkpoint.host_buffer import HostBuffer
from outlast.core.checkpoint.piecewise_reader import PiecewiseReader
from outlast.core.checkpoint.tensor_files import CheckpointTensors
from outlast.core.parallel import Ranks

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


def awkward_state() -> dict[str, Tensor]:
    """Return tensors of odd sizes and many dtypes, including views, a scalar and an empty one."""
    base = torch.arange(30.0).view(5, 6)
    dtypes = (torch.bool, torch.float8_e4m3fn, torch.bfloat16, torch.int64, torch.float16, torch.float64, torch.uint8)
    return {str(dtype): base[0, :3].to(dtype) for dtype in dtypes} | {
        "base": base,
        "transposed": base.t(),
        "row": base[2],
        "expanded": torch.ones(1).expand(3),
        "scalar": torch.tensor(2.0),
        "empty": torch.empty(0, 3),
        'größe "x"': torch.nn.Parameter(torch.ones(2)),
    }


def described(path: Path) -> dict[str, Any]:
    """Return a file's metadata and tensors, without the order of its entries."""
    data = path.read_bytes()
    metadata = json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")])["__metadata__"]
    metadata["DCP_SHARDING_INFO"] = json.loads(metadata["DCP_SHARDING_INFO"])
    tensors = {name: (t.dtype, t.shape, t.double().tolist()) for name, t in load_file(path).items()}
    return {"metadata": metadata, "tensors": tensors}


@pytest.mark.parametrize("threads", [None, 1, 2], ids=["not staged", "staged", "staged by torch"])
def test_files_match_those_of_pytorchs_writer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, threads: int | None
) -> None:
    monkeypatch.setattr(tensor_files, "_FILE_BYTES", 200)
    monkeypatch.setattr(torch, "get_num_threads", lambda: threads)
    state = awkward_state()
    dense = {name: t.detach().clone(memory_format=torch.contiguous_format) for name, t in state.items()}
    numbers = {name: 1 + (i > list(state).index("transposed")) for i, name in enumerate(state)}
    writer = HuggingFaceStorageWriter(str(tmp_path / "reference"), numbers, save_distributed=True)
    save(dense, storage_writer=writer, no_dist=True)

    tensors = CheckpointTensors(state, HostBuffer(torch.device("cpu")) if threads else None)
    if threads:
        state["base"].zero_().resize_(1)
    written = {path.name: described(path) for path in tensors.write(tmp_path / "written", Ranks())}
    assert len(written) == 2
    assert written == {path.name: described(path) for path in (tmp_path / "reference").iterdir()}


@pytest.mark.parametrize("max_elements", [1, 4, 25])
def test_tensors_are_read_in_pieces(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, max_elements: int) -> None:
    state = {"cube": torch.randn(3, 5, 7), "row": torch.randn(1, 1, 33), "scalar": torch.tensor(2.0)}
    save(state, storage_writer=HuggingFaceStorageWriter(str(tmp_path)), no_dist=True)
    sizes = list[int]()
    read_data = HuggingFaceStorageReader.read_data

    def note_size(reader: HuggingFaceStorageReader, plan: Any, planner: Any) -> Any:
        sizes.append(sum(item.lengths.numel() for item in plan.items))
        return read_data(reader, plan, planner)

    monkeypatch.setattr(HuggingFaceStorageReader, "read_data", note_size)
    monkeypatch.setattr(piecewise_reader, "PIECE_ELEMENTS", max_elements)
    loaded = {name: torch.zeros_like(t) for name, t in state.items()} | {"cube": torch.zeros(7, 5, 3).permute(2, 1, 0)}
    load(loaded, storage_reader=PiecewiseReader(str(tmp_path)), no_dist=True)
    assert all(torch.equal(loaded[name], t) for name, t in state.items())
    assert max(sizes) <= max_elements and sum(sizes) == sum(t.numel() for t in state.values())
