"""The checkpoint of a group with a mesh, whose ranks may hold different tensors and metadata under the same names.

    model.NAME          a model tensor that only one pipeline stage has, or any tensor if there are no stages
    stageS/NAME         any other tensor of stage S
    rankR/NAME          rank R's part of a tensor whose replicas differ, such as BatchNorm's statistics
    metadata/HASH       JSON that a rank has in place of a part of `state.json`, which is rank 0's

`rank_metadata` in `state.json` lists the hashes of each rank's parts, unless all ranks have the same.
"""

import json
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
import xxhash
from torch import Tensor
from torch.distributed.tensor import DTensor

from outlast.core.checkpoint.state_dict import Layout, StoredState
from outlast.core.gradients.numerics.replica_check import unequal_replicas
from outlast.core.gradients.numerics.tensor_hash import tensor_from_bytes
from outlast.core.parallel import Ranks
from outlast.core.parallel.shards import local
from outlast.errors import DataError

_LAYOUT = ""
"""The name of the part that holds `layout`. The others are named by their key in `plain`."""
_RANK_PREFIX = re.compile(r"rank\d+/")


def pack(
    tensors: Mapping[str, Tensor], metadata: Mapping[str, Any], ranks: Ranks
) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Return this rank's tensors by their names in a checkpoint, and its metadata. All ranks call this together.

    Of a plain tensor that is seen to be equal on the ranks of a stage, only one returns the values, so that only one
    copies them to host memory. The others return a tensor on the meta device.
    """
    assert ranks.layout is not None
    stages = ranks.by_stage([name for name in tensors if name.startswith("model.")])
    counts = Counter(name for names in stages for name in names)
    unequal = set(unequal_replicas(tensors, ranks))
    replicated = {name: t.nbytes for name, t in tensors.items() if name not in unequal and not isinstance(t, DTensor)}
    writers = choose_writers(replicated, ranks.layout.stage_ranks)
    stored = dict[str, Tensor]()
    for name, t in tensors.items():
        if writers.get(name, ranks.rank) != ranks.rank:
            t = torch.empty(t.shape, dtype=t.dtype, device="meta")
        if name in unequal:
            stored[f"rank{ranks.rank}/{name}"] = local(t.detach())
        else:
            stored[name if len(stages) == 1 or counts[name] == 1 else f"stage{ranks.layout.stage}/{name}"] = t
    parts = _encoded_parts(metadata)
    hashes = ranks.all({key: xxhash.xxh3_64_hexdigest(data) for key, data in parts.items()})
    for key, digest in hashes[ranks.rank].items():
        if digest != hashes[0].get(key):
            stored[f"metadata/{digest}"] = tensor_from_bytes(parts[key])
    is_uniform = all(each == hashes[0] for each in hashes) and not ranks.any(bool(unequal)) and len(stages) == 1
    return stored, {**metadata, "mesh": str(ranks.layout), **({} if is_uniform else {"rank_metadata": hashes})}


def choose_writers(sizes: Mapping[str, int], ranks: Sequence[int]) -> dict[str, int]:
    """Return the rank that writes each tensor, so that all have similar bytes, whatever the order of `sizes`."""
    loads = dict.fromkeys(ranks, 0)
    writers = dict[str, int]()
    for name in sorted(sizes, key=lambda name: (-sizes[name], name)):
        writers[name] = rank = min(loads, key=loads.__getitem__)
        loads[rank] += sizes[name]
    return writers


def unequal_names(stored: StoredState) -> list[str]:
    """Return the names of the tensors that a checkpoint has for single ranks. All ranks call this together."""
    return sorted({name.partition("/")[2] for name in stored.layout() if _RANK_PREFIX.match(name)})


def unpack(stored: StoredState, ranks: Ranks) -> StoredState:
    """Return this rank's view of a checkpoint. All ranks call this together.

    Raises:
        DataError: The checkpoint has state that belongs to the ranks of another mesh.
    """
    if not (hashes := stored.facts.get("rank_metadata")):
        return stored
    rank, stage = (ranks.rank, ranks.layout.stage) if ranks.layout else (0, 0)
    # Only the fingerprint of a script with its own loop has this entry, and allows it to change.
    if stored.facts.get("trajectory", {}).get("ranks", ranks.size) != ranks.size:
        rank = 0
    elif stored.facts["mesh"] != str(ranks.layout) or ranks.layout is None:
        raise DataError(
            f"{stored.source} has state that belongs to single ranks or pipeline stages of the mesh "
            f"({stored.facts['mesh']}), but this run's is ({ranks.layout or 'none'}): resume with the same mesh, or "
            "start a new run from the checkpoint's weights"
        )
    in_files = stored.layout()
    own = hashes[rank]
    names = {name: name for name in in_files if not name.startswith("metadata/")}
    for prefix in (f"stage{stage}/", f"rank{rank}/"):
        names |= {name.removeprefix(prefix): name for name in in_files if name.startswith(prefix)}

    def read_into(tensors: Mapping[str, Tensor]) -> None:
        renamed = {names.get(name, name): t for name, t in tensors.items()}
        stored.read_into({name: local(t.detach()) if name.startswith("rank") else t for name, t in renamed.items()})

    def layout() -> dict[str, Layout]:
        return {name: in_files[stored_name] for name, stored_name in names.items()}

    blobs = {f"metadata/{digest}" for key, digest in own.items() if digest != hashes[0].get(key)}
    data = {name: torch.empty(in_files[name][0], dtype=torch.uint8, device="cpu") for name in sorted(blobs)}
    stored.read_into(data)
    first = {_LAYOUT: stored.facts["layout"], **stored.facts["plain"]}
    parts = {
        key: first[key] if digest == hashes[0].get(key) else json.loads(data[f"metadata/{digest}"].numpy().tobytes())
        for key, digest in own.items()
    }
    facts = {**stored.facts, "layout": parts.pop(_LAYOUT), "plain": parts}
    return replace(stored, facts=facts, layout=layout, read_into=read_into)


def _encoded_parts(metadata: Mapping[str, Any]) -> dict[str, bytes]:
    parts = {_LAYOUT: metadata["layout"], **metadata["plain"]}
    return {key: json.dumps(part, sort_keys=True).encode() for key, part in parts.items()}
