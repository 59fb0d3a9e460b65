"""The training state as named tensors: collecting it, hashing it and loading it from a checkpoint.

Digests, checkpoints and peer transfers all use one flat mapping from `model.NAME` and `optimizer.NAME.KEY` to tensors.
If the model is sharded, each rank hashes, saves and sends its own shards.
"""

import hashlib
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import xxhash
from torch import Tensor, nn
from torch.distributed.checkpoint.hf_storage import HuggingFaceStorageReader
from torch.distributed.checkpoint.metadata import TensorStorageMetadata
from torch.distributed.checkpoint.state_dict_loader import _load_state_dict

from outlast.core.checkpoint.piecewise_reader import PiecewiseReader
from outlast.core.gradients.numerics.tensor_hash import byte_chunks, flat_bytes, host_bytes, state_inputs
from outlast.core.parallel import Ranks
from outlast.core.parallel.shards import full_tensor, local
from outlast.core.run_dir import checkpoint_files
from outlast.errors import DataError

TRAINER_MODEL = "trainer_model"
"""The entry of an unchanged loop's metadata that has the name of its trainer's model among all of its modules."""


def named_state(model: nn.Module, optimizer: torch.optim.Optimizer | None = None) -> dict[str, Tensor]:
    """Return every tensor that training changes, sorted by name. Tied parameters appear once.

    Frozen parameters are included unless the model sets `keeps_frozen = False`.
    """
    out: dict[str, Tensor] = {}
    for name, p in model.named_parameters():
        if not (p.requires_grad or getattr(model, "keeps_frozen", True)):
            continue
        out[f"model.{name}"] = p.detach()
        if optimizer is not None:
            out |= {f"optimizer.{name}.{key}": v for key, v in optimizer.state.get(p, {}).items()}
    persistent = model.state_dict().keys()
    out |= {f"model.{name}": b.detach() for name, b in model.named_buffers() if name in persistent}
    return dict(sorted(out.items()))


def digest(
    state: Mapping[str, Tensor], device_independent: bool = False, ranks: Ranks | None = None, is_fast: bool = False
) -> str:
    """Return the hex SHA-256 of this rank's shards of the training state: names, dtypes, shapes and contents.

    Args:
        state: The named tensors.
        device_independent: Whether the digest must be the same on GPU and CPU, at the cost of a copy to the host.
        ranks: If given, the digest is that of the unsharded state, and all these ranks call this together.
        is_fast: Whether to hash the state with XXH3 instead, which isn't cryptographic.
    """
    h = xxhash.xxh3_128() if is_fast else hashlib.sha256()
    names = sorted(state)
    contents = state_inputs([state[name] for name in names], ranks)
    for name in names:
        t = state[name]
        h.update(f"{name} {t.dtype} {tuple((t if ranks else local(t)).shape)}\n".encode())
        for chunk in byte_chunks(full_tensor(t.detach()) if ranks else t) if device_independent else [next(contents)]:
            h.update(chunk)
    return h.hexdigest()


def group_digest(
    state: Mapping[str, Tensor], ranks: Ranks, lanes: int, device_independent: bool = False, is_fast: bool = False
) -> str:
    """Return a hex digest of a replica group's entire training state, across all of its ranks.

    It is the digest of the group's only rank, or a hash of all ranks' digests in order.

    Args:
        state: This rank's shards.
        ranks: The ranks of this group, which all call this together.
        lanes: The number of ranks per group that exchange with other groups. If it is less than `ranks.size`, because
            groups differ in size, the digest is that of the unsharded state.
        device_independent: See `digest`.
        is_fast: See `digest`.
    """
    if lanes < ranks.size:
        return digest(state, device_independent, ranks, is_fast)
    digests = ranks.all(digest(state, device_independent, is_fast=is_fast))
    return digests[0] if len(digests) == 1 else hashlib.sha256(" ".join(digests).encode()).hexdigest()


def fast_digest(state: Mapping[str, Tensor], ranks: Ranks, by_tensor: dict[str, str] | None = None) -> str:
    """Return a non-cryptographic hash of a group's entire state. All ranks of the group call this together.

    `by_tensor` receives a short hash of this rank's shard of each tensor.
    """
    names = sorted(state)
    hashes = dict(zip(names, map(xxhash.xxh3_128_hexdigest, state_inputs([state[n] for n in names])), strict=True))
    if by_tensor is not None:
        by_tensor.update({name: value[:_SHORT_HASH] for name, value in hashes.items()})
    local_hash = xxhash.xxh3_128_hexdigest("".join(hashes.values()).encode())
    return xxhash.xxh3_128_hexdigest(" ".join(ranks.all(local_hash)).encode())


def slice_digest(
    state: Mapping[str, Tensor], step: int, unsharded: bool = False, by_tensor: dict[str, str] | None = None
) -> str:
    """Return the hex hash of one 1 MiB slice of the training state, as a cheap check that replicas agree.

    The slice advances with each step, so any difference between two states is eventually detected.

    Args:
        state: This rank's shards.
        step: Selects the slice.
        unsharded: Whether to slice the unsharded state, so that the hash doesn't depend on the number of ranks. All
            ranks must then call this together.
        by_tensor: Receives a short hash of each tensor's part of the slice.
    """
    h = xxhash.xxh3_128()
    parts = dict[str, Tensor]()
    sizes = {name: t.nbytes if unsharded or type(t) is Tensor else local(t).nbytes for name, t in state.items()}
    lo = step % max(1, -(-sum(sizes.values()) // _SLICE)) * _SLICE
    offset = 0
    for name in sorted(state):
        t = state[name]
        size = sizes[name]
        if offset >= lo + _SLICE:
            break
        if offset + size > lo:
            parts[name] = part = full_tensor(t.detach()) if unsharded else t
            if offset < lo or offset + size > lo + _SLICE:
                parts[name] = flat_bytes(local(part.detach()))[max(0, lo - offset) : lo + _SLICE - offset]
        offset += size
    for name, data in zip(parts, host_bytes([*parts.values()]), strict=True):
        h.update(data)
        if by_tensor is not None:
            by_tensor[name] = xxhash.xxh3_64_hexdigest(data)[:_SHORT_HASH]
    return h.hexdigest()


_SLICE = 1 << 20
_SHORT_HASH = 4
"""Length in hex digits of the per-tensor hashes, which only identify the tensor in which two replicas differ."""


Layout = tuple[tuple[int, ...], torch.dtype]


@dataclass(frozen=True)
class StoredState:
    """A training state that is ready to load: a checkpoint, a state received from a peer, or an in-memory copy.

    Attributes:
        source: The state's origin, for messages.
        facts: The state's JSON metadata.
        layout: Returns the shape and dtype of each tensor. For a peer's state they are those of this rank's shards.
        read_into: Copies the named tensors into the given ones. All ranks call it together, and an error on one rank is
            raised on all.
    """

    source: str
    facts: Mapping[str, Any]
    layout: Callable[[], Mapping[str, Layout]]
    read_into: Callable[[Mapping[str, Tensor]], None]

    @classmethod
    def in_memory(cls, source: str, tensors: Mapping[str, Tensor], facts: Mapping[str, Any]) -> "StoredState":
        """Wrap this rank's in-memory shards and their metadata, so that they can be loaded like a checkpoint."""

        def read_into(state: Mapping[str, Tensor]) -> None:
            copy_state(state, {name: tensors[name] for name in state if name in tensors}, source)

        return cls(source, facts, lambda: {name: (tuple(t.shape), t.dtype) for name, t in tensors.items()}, read_into)

    def read_all_into(self, state: Mapping[str, Tensor]) -> None:
        """Copy the stored tensors into `state`, which must name all of them, or all that begin with `model.`.

        Raises:
            DataError: A name, shape or dtype differs.
        """
        model_only = all(name.startswith("model.") for name in state)
        if unmatched := sorted(
            n for n in self.layout() if n not in state and (n.startswith("model.") or not model_only)
        ):
            raise DataError(
                f"{self.source}: stored tensor {unmatched[0]} is not in this model; use the run's own config"
            )
        self.read_into(state)


@dataclass(frozen=True)
class SavedCheckpoint:
    """A complete checkpoint on disk, and its metadata."""

    run_dir: Path
    step: int
    meta: dict[str, Any]

    @classmethod
    def read(cls, run_dir: str | Path, step: int) -> "SavedCheckpoint":
        """Read the metadata of a checkpoint that is known to be intact."""
        file = checkpoint_files.checkpoint_path(run_dir, step) / "state.json"
        return cls(Path(run_dir), step, json.loads(file.read_text()))

    @property
    def path(self) -> Path:
        """The checkpoint's directory."""
        return checkpoint_files.checkpoint_path(self.run_dir, self.step)

    def read_into(self, state: Mapping[str, Tensor]) -> None:
        """Copy the checkpoint's values into the given tensors in place. They may be any subset of the saved ones.

        Each rank reads its own shards from the files, without communication, regardless of how many ranks wrote them.
        """
        stored = {name: layout for name, layout in self.layout().items() if name in state}
        _check_layout({name: (tuple(t.shape), t.dtype) for name, t in state.items()}, stored, str(self.path))
        with torch.no_grad():
            if filled := {name: t for name, t in state.items() if t.numel()}:
                # DCP's public `load` warns of `no_dist`, and the script's own filters would decide what that does.
                _load_state_dict(filled, PiecewiseReader(str(self.path)), no_dist=True)

    def load_model(self, model: nn.Module) -> None:
        """Load the checkpoint's weights into a model.

        Raises:
            DataError: The checkpoint belongs to a different model.
        """
        StoredState(str(self.path), self.meta, self.layout, self.read_into).read_all_into(named_state(model))

    def tensors(self, model_only: bool = False) -> dict[str, Tensor]:
        """Read the checkpoint's unsharded tensors into memory."""
        out = {
            name: torch.empty(shape, dtype=dtype, device="cpu")
            for name, (shape, dtype) in self.layout(model_only).items()
        }
        self.read_into(out)
        return out

    def layout(self, model_only: bool = False) -> dict[str, Layout]:
        """Return the shape and dtype of each tensor, read from the file headers."""
        stored = HuggingFaceStorageReader(str(self.path)).read_metadata().state_dict_metadata
        return {
            name: (tuple(t.size), t.properties.dtype)
            for name, t in stored.items()
            if isinstance(t, TensorStorageMetadata) and (name.startswith("model.") or not model_only)
        }


def _check_layout(expected: Mapping[str, Layout], stored: Mapping[str, Layout], where: str) -> None:
    """Raise `DataError` if the stored tensors' names, shapes or dtypes differ from the expected ones."""
    if expected.keys() != stored.keys():
        name = sorted(expected.keys() ^ stored.keys())[0]
        problem = "missing" if name in expected else "not in this model"
        raise DataError(
            f"{where}: {name} is {problem}; use the run's own config, so that the model matches the stored tensors"
        )
    for name, (shape, dtype) in expected.items():
        if stored[name] != (shape, dtype):
            raise DataError(
                f"{where}: {name} is {stored[name][1]} {stored[name][0]}; this model has {dtype} {shape}: use the "
                "config that the run was trained with"
            )


def copy_state(into: Mapping[str, Tensor], source: Mapping[str, Tensor], where: str) -> None:
    """Copy a peer's state into this rank's state in place, after checking all names, shapes and dtypes.

    Args:
        into: This rank's state.
        source: The shards of the same rank of a peer.
        where: The origin of `source`, for error messages.

    Raises:
        DataError: A name, shape or dtype differs. Nothing was changed.
    """
    expected, stored = ({n: (tuple(local(t).shape), t.dtype) for n, t in s.items()} for s in (into, source))
    _check_layout(expected, stored, where)
    with torch.no_grad():
        for name, t in into.items():
            local(t).copy_(source[name])


def newest(run_dir: str | Path) -> SavedCheckpoint | None:
    """Return the newest checkpoint that is intact and was not rolled back, or None."""
    step = checkpoint_files.newest_step(run_dir)
    return None if step is None else SavedCheckpoint.read(run_dir, step)
