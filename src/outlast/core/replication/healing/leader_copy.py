"""Copying the leader's state to the groups whose hardware has rounded an update differently.

One group's result counts for the entire state. Parts from several groups might not fit together, as with an optimizer's
eigenvectors, whose signs depend on rounding. A joiner would also round replayed updates differently, so it replays
none, and the other groups wait until it has their state.
"""

from collections.abc import Mapping
from itertools import accumulate

import torch
import xxhash
from torch import Tensor

from outlast.core.checkpoint.host_buffer import HostBuffer, copy_to_host, shard_bytes
from outlast.core.gradients.exchange.interface import Exchange
from outlast.core.gradients.exchange.microbatch_stats import IncompleteStepError
from outlast.core.parallel.shards import local

CHUNK_BYTES = 32 << 20


def receive_leader_state(
    peers: Exchange,
    leader: int,
    tensors: Mapping[str, Tensor],
    state_hash: int,
    values: str,
    buffer: HostBuffer,
    device: torch.device,
) -> tuple[int, dict[str, Tensor]]:
    """Compare the groups' states, and send the leader's to those that have another. No group's state is changed.

    The leader sends each receiver a part, and the receivers exchange these, so no group sends more than one copy.

    Args:
        peers: The groups that have committed the step.
        leader: The leader's index in `peers`.
        tensors: This rank's state.
        state_hash: A hash of this group's state, which fits an int64.
        values: Describes the rest of the state, which isn't copied.
        buffer: Holds the state while it is sent or received.
        device: The device through which the transport sends.

    Returns:
        The hash of the leader's state, and this rank's shards of it in host memory if they differ from `tensors`.

    Raises:
        IncompleteStepError: The groups differ in `values`, or in their tensors' names, shapes or dtypes.
    """
    shards = {name: local(tensors[name]) for name in sorted(tensors)}
    shards = dict(sorted(shards.items(), key=lambda item: -item[1].element_size()))  # which keeps each one aligned
    layout = repr([values, *((name, t.shape, t.dtype) for name, t in shards.items())])
    table = torch.zeros(2, peers.size, dtype=torch.int64, device="cpu")
    table[1, peers.rank] = xxhash.xxh3_64_intdigest(layout.encode()) >> 1
    table[0, peers.rank] = state_hash
    peers.add(table)
    hashes, layouts = table.tolist()
    if len(set(layouts)) > 1:
        raise IncompleteStepError("the groups' states differ in more than the elements of tensors")
    receivers = [rank for rank, each in enumerate(hashes) if each != hashes[leader]]
    if not receivers:
        return state_hash, {}
    memory = buffer.borrow(shard_bytes(shards))
    if peers.rank == leader:
        copy_to_host(shards, memory)
    flat = torch.frombuffer(memory, dtype=torch.uint8)
    for chunk in flat.split(CHUNK_BYTES):
        _broadcast(peers, leader, receivers, chunk, device)
    if peers.rank not in receivers:
        return state_hash, {}
    ends = accumulate(t.nbytes for t in shards.values())
    return hashes[leader], {
        name: flat[end - t.nbytes : end].view(t.dtype).view(t.shape)
        for (name, t), end in zip(shards.items(), ends, strict=True)
    }


def _broadcast(peers: Exchange, leader: int, receivers: list[int], chunk: Tensor, device: torch.device) -> None:
    """Copy the leader's `chunk` to that of each receiver, by a scatter and an all-gather. All groups call this."""
    me = peers.rank
    staged = chunk.to(device)
    parts = dict(zip(receivers, staged.tensor_split(len(receivers)), strict=True))
    nothing = staged[:0]
    own = parts.get(me, nothing)
    everyone = range(peers.size)
    give = [parts.get(rank, nothing) if me == leader else nothing for rank in everyone]
    peers.swap(give, [own if rank == leader else nothing for rank in everyone])()
    take = [parts.get(rank, nothing) if me in parts else nothing for rank in everyone]
    peers.swap([own if rank in parts else nothing for rank in everyone], take)()
    if me in parts:
        chunk.copy_(staged)
