"""Measurements on one rank of a group, for test_parallelize. Run by torchrun: `ranks_probe.py OUT RUN_DIR BATCH`."""

import contextlib
import hashlib
import json
import os
import sys
import time
from collections.abc import Iterable
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
from tiny_runs import tiny_config
from torch import Tensor
from torch.distributed import distributed_c10d
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from outlast.core.checkpoint.writer import write_checkpoint_files
from outlast.core.events import NullEventLog
from outlast.core.parallel import Ranks
from outlast.core.run_dir import checkpoint_files
from outlast.errors import StorageError
from outlast.trainer import Trainer
from outlast.trainer.config import Config
from outlast.trainer.models.llama import distribute_like
from outlast.utils.processes.rank_env import RankEnv

MODES = ("none", "selective", "full")
DTYPES = ("float32", "bfloat16")


class ReversedTrainer(Trainer):
    """A trainer that computes a step's microbatches in reverse order."""

    def begin_step(self) -> range:
        return range(self.units)[::-1]


def unsharded(t: Tensor) -> Tensor:
    """Return the unsharded tensor."""
    return t.full_tensor() if isinstance(t, DTensor) else t


def hash_of(tensors: Iterable[Tensor]) -> str:
    """Return the SHA-256 of the unsharded tensors."""
    found = hashlib.sha256()
    for t in tensors:
        found.update(unsharded(t.detach()).numpy().tobytes())
    return found.hexdigest()


def muon_hash(config: Config, ranks: Ranks) -> str:
    """Return the hash of Muon's weights and momentum after three updates with seeded gradients."""
    trainer = Trainer(config, NullEventLog(group=0, life="probe", rank=ranks.rank), ranks)
    generator = torch.Generator().manual_seed(0)
    for _ in range(3):
        for p in trainer.params:
            p.grad = distribute_like(torch.randn(p.shape, generator=generator), p, ranks.device)
        trainer.optimizer.step()
    state = trainer.state()  # AdamW's tensors are excluded: it rounds the last few elements of a shard differently.
    matrices = [name.split(".", 1)[1].removesuffix(".momentum_buffer") for name in state if "momentum_buffer" in name]
    assert len(matrices) == 14
    return hash_of(state[name] for m in matrices for name in (f"model.{m}", f"optimizer.{m}.momentum_buffer"))


def train_one_step(config: Config, ranks: Ranks, cls: type[Trainer] = Trainer) -> list[Any]:
    """Train one step, and return the digest and the sum of squares of all weights."""
    trainer = cls(config, NullEventLog(group=0, life="probe", rank=ranks.rank), ranks)
    trainer.train_step()
    return [trainer._outlast_engine.digest(), sum(float(unsharded(p).double().square().sum()) for p in trainer.params)]


def saved_after_a_stall(config: Config, ranks: Ranks) -> list[int]:
    """Save two steps and return those on disk. In the first, the last rank's disk hangs until the others time out."""
    trainer = Trainer(config, NullEventLog(group=0, life="probe", rank=ranks.rank), ranks)
    impatient = trainer._outlast_engine.checkpoints.writer._writer_ranks = ranks.apart()
    distributed_c10d._set_pg_timeout(timedelta(seconds=0.5), impatient.group)
    manifest_entry = checkpoint_files.manifest_entry

    def stuck(path: Path) -> dict[str, Any]:
        while ranks.rank == ranks.size - 1 and path.exists():  # rank 0 removes the abandoned checkpoint
            time.sleep(0.01)
        return manifest_entry(path)

    checkpoint_files.manifest_entry = stuck
    trainer._outlast_engine.checkpoints.maybe_save(1, True, trainer._outlast_engine.checkpoint_state)
    checkpoint_files.manifest_entry = manifest_entry
    trainer._outlast_engine.checkpoints.maybe_save(2, True, trainer._outlast_engine.checkpoint_state)
    return checkpoint_files.checkpoint_steps(config.job.run_dir)


def error_of_a_host_without_a_directory(root: Path, ranks: Ranks) -> str:
    """Write a checkpoint from ranks that share no disk, of which the last can't create its run directory."""
    (disk := root / str(ranks.rank)).mkdir(parents=True)
    if ranks.rank:
        (disk / "run").touch()
    try:
        with contextlib.chdir(disk):
            write_checkpoint_files("run", 1, {"weight": torch.ones(3)}, {}, ranks)
    except StorageError as e:
        return str(e)
    return ""


def main() -> None:
    """Take all measurements, and write them to OUT."""
    out, run_dir, batch = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3])
    torch.set_num_threads(1)
    ranks = Ranks(RankEnv.from_env())
    plain: dict[str, Any] = {"local_batch_size": batch, "global_batch_size": 12, "accumulation": "exact"}
    threads = [t for t in Path("/proc/self/task").iterdir() if (t / "comm").read_text() == "gloo_tcp_loop\n"]
    results: dict[str, Any] = {"policies": [os.sched_getscheduler(int(t.name)) for t in threads]}

    trainer = Trainer(tiny_config(run_dir, training=plain), NullEventLog(group=0, life="probe", rank=ranks.rank), ranks)
    results["sharded"] = [isinstance(p, DTensor) for p in trainer.params]
    results["gathers"] = sum(isinstance(module, FSDPModule) for module in trainer.model.modules())
    results["texts"] = [ranks.all("x" * length * ranks.rank) for length in (0, 246, 247, 5000)]
    results["weights"] = hash_of(trainer.params)
    results["muon"] = muon_hash(tiny_config(run_dir, training=plain, optimizer={"name": "Muon"}), ranks)
    share = trainer.unit_size // ranks.size
    loss, _ = trainer.loss(trainer.batch(range(ranks.rank * share, (ranks.rank + 1) * share)))
    loss.backward()
    grads = torch.cat([unsharded(p.grad).flatten() for p in trainer.params if p.grad is not None])

    results["trained"] = {}
    for dtype in DTYPES:
        for mode in (*MODES, "backwards"):
            settings = tiny_config(
                run_dir,
                training={**plain, "mixed_precision_param": dtype},
                activation_checkpoint={"mode": "full" if mode == "backwards" else mode},
                parallelism={"keep_gathered_mb": 64 if mode == "none" else 0},
            )
            cls = ReversedTrainer if mode == "backwards" else Trainer
            results["trained"][f"{dtype} {mode}"] = train_one_step(settings, ranks, cls)
    if ranks.size == 2:
        for mb in (0, 1, 64):  # Zero, one and both of the two 0.6 MB blocks fit.
            sizes = {"model": {"dim": 32, "ffn_dim": 1536}, "parallelism": {"keep_gathered_mb": mb}}
            config = tiny_config(run_dir, training=plain, activation_checkpoint={"mode": "full"}, **sizes)
            results[f"kept {mb}"] = train_one_step(config, ranks)
        results["saved"] = saved_after_a_stall(tiny_config(f"{run_dir}/stall", checkpoint={"interval": 1}), ranks)
        results["unwritable"] = ranks.all(error_of_a_host_without_a_directory(Path(run_dir, "hosts"), ranks))
    if ranks.rank == 0:
        torch.save(grads, out.with_suffix(".pt"))
        out.write_text(json.dumps(results))
    ranks.close()


if __name__ == "__main__":
    main()
