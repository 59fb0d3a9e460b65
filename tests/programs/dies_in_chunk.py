"""A custom loop and a `Trainer` whose groups die in the middle of an overlapped all-reduce.

    python dies_in_chunk.py unsharded|sharded [frees] [reversed] [slow]

Importing this module makes chunks small, and adds the fault point `chunkN` of `struck.py`, which a group reaches once N
chunks are final on its last rank. Each all-reduce that has reused final chunks leaves the file `reused`.

Float accumulation has other points: `terms` once a group has a second term, `opened` once the groups have agreed on the
terms, `scatterN`, `reduceN` and `gatherN` once it has sent, added or received chunk N, and `closed` before the commit.
A group reaches `early` once a piece has left and its next microbatch is due, and `received` once it has all early ones.
At `fails`, the group doesn't die, but its exchange fails after its peers have received everything.
"""

import sys
import time
from collections import Counter

import torch
from parity.plants import after, reverse_the_exchange
from simgpu.device import DEVICE
from struck import FAULT_DIR, inject_fault, is_due
from torch import nn
from torch.distributed.fsdp import fully_shard

import outlast
from outlast.core.gradients.exact import sum_buffer
from outlast.core.gradients.exact.chunk_exchange import ChunkExchange
from outlast.core.gradients.exchange.microbatch_stats import IncompleteStepError
from outlast.core.gradients.float.early_pieces import EarlyPieces
from outlast.core.gradients.float.term_exchange import TermExchange
from outlast.core.gradients.float.term_reduction import TermReduction
from outlast.trainer import Trainer
from outlast.utils.batch_multiplier import data_parallel
from outlast.utils.processes.rank_env import RankEnv

STEPS = 12
now = {"group": 0, "step": 0}


class DiesInChunk(Trainer):
    def train_step(self) -> None:
        now.update(group=self.config.fault_tolerance.replica_id, step=self.step + 1)
        super().train_step()


def reach(point: str) -> None:
    rank_env = RankEnv.from_env()
    if rank_env.rank == rank_env.size - 1:
        inject_fault(now["group"], now["step"], point)


def install_fault_points() -> None:
    store = ChunkExchange._store_oldest

    def patched_store(self: ChunkExchange) -> None:
        store(self)
        if self._schedule.sources:
            (FAULT_DIR / "reused").touch()
        if not self._opening.is_complete or self._schedule.sources:
            reach(f"chunk{len(self._buffer.final)}")

    def count(exchange: TermExchange, phase: str) -> None:
        (calls := vars(exchange).setdefault("calls", Counter())).update([phase])
        reach(f"{phase}{calls[phase]}")

    def close(_: TermReduction) -> None:
        reach("closed")
        if is_due(now["group"], now["step"], "fails"):
            raise IncompleteStepError("injected failure of one group's exchange")

    ChunkExchange._store_oldest = patched_store
    after(TermReduction, "add", lambda reduction: reach("terms") if len(reduction.terms) > 1 else None)
    after(EarlyPieces, "send", lambda pieces: reach("early") if pieces._sent else None)
    after(EarlyPieces, "finish", lambda _: reach("received"))
    after(TermExchange, "__init__", lambda _: reach("opened"))
    after(TermExchange, "_scatter", lambda exchange: count(exchange, "scatter"))
    after(TermExchange, "_reduce_oldest", lambda exchange: count(exchange, "reduce"))
    after(TermExchange, "_store_oldest", lambda exchange: count(exchange, "gather"))
    after(TermReduction, "finish", close)
    sum_buffer.PIECE_BYTES[DEVICE] = 2736  # 256 elements


install_fault_points()

if __name__ == "__main__":
    if "reversed" in sys.argv:
        reverse_the_exchange()
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Sequential(nn.Linear(48, 48), nn.Tanh()) for _ in range(4)), nn.Linear(48, 1)).to(DEVICE)
    for block in model[:-1] if sys.argv[1] == "sharded" else ():
        fully_shard(block)
    optimizer = torch.optim.AdamW(model.parameters(), foreach=False)  # which can't mix sharded and unsharded ones
    microbatches = 2 if (data_parallel() or 1) > 1 else 7
    options = {"steps": STEPS, "microbatches": microbatches, "accumulate_in_backward": "frees" in sys.argv}
    with outlast.run("run", model, optimizer, digest_every=1, untracked=["now"], **options) as run:
        for step in run:
            now.update(group=run.group, step=step)
            for microbatch in step:
                time.sleep(0.05 * ("slow" in sys.argv))  # so that splitting a share pays
                x = torch.randn(3 + microbatch.number % 5, 48, device=DEVICE)
                microbatch.backward((model(x) - x[:, :1]).square().mean(), len(x))
            step.clip(1.0)
            optimizer.step()
            optimizer.zero_grad()
