"""Norms and hashes of many tensors take few kernels and one wait, and depend on neither batching nor sharding."""

import math
from pathlib import Path

import torch
from simgpu.runner import Runner
from torch.distributed.tensor import Shard, distribute_tensor

from outlast.core.checkpoint import state_dict
from outlast.core.gradients import norms
from outlast.core.gradients.numerics import tensor_hash
from outlast.core.parallel import Ranks
from outlast.utils.processes.rank_env import RankEnv
from tests.system.gpu.test_batches import assorted


def compare_with_unsharded() -> None:
    seat, state_dict._SLICE = RankEnv.from_env(), 500
    torch.cuda.set_device(seat.rank)
    ranks = Ranks(seat, torch.device("cuda", seat.rank))
    plain = {str(i): t.contiguous() for i, t in enumerate(assorted(torch.float32, torch.bfloat16))}
    sharded = {name: distribute_tensor(t, ranks.mesh, [Shard(0)]) if t.dim() else t for name, t in plain.items()}
    for device_independent in (False, True):
        assert state_dict.digest(sharded, device_independent, ranks) == state_dict.digest(plain, device_independent)
    for step in range(40):
        assert state_dict.slice_digest(sharded, step, unsharded=True) == state_dict.slice_digest(plain, step)
    for scale in (1, 1e-25, 1e25, math.inf):
        found = norms.norm_by_rows([t * scale for t in sharded.values()], ranks)
        assert found == norms.norm_by_rows([t * scale for t in plain.values()], Ranks())
    large = distribute_tensor(torch.ones(3000, 100, device="cuda"), ranks.mesh, [Shard(0)])
    tensor_hash._CHUNK, before = 1000, torch.cuda.memory_allocated()
    torch.cuda.reset_peak_memory_stats()
    state_dict.digest({"large": large}, ranks=ranks)
    assert torch.cuda.max_memory_allocated() - before < large.nbytes / 10, "nothing is gathered"
    ranks.close()


def test_sharding_changes_no_hash_or_norm(gpu: Runner, tmp_path: Path) -> None:
    torchrun = ["-m", "torch.distributed.run", "--nproc-per-node=3", "--standalone", "--local-addr=127.0.0.1"]
    result = gpu.python(*torchrun, __file__, cwd=tmp_path, gpus=3)
    assert result.code == 0, result.output


if __name__ == "__main__":
    compare_with_unsharded()
