"""A custom loop and a `Trainer` with BatchNorm: `python normalized_loop.py unsharded|sharded MICROBATCHES`.

The script passes each block as a module of its own, and its leader saves the buffers in `buffers.pt`.
"""

import sys

import torch
from struck import inject_fault
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard

import outlast
from outlast.trainer import Trainer

STEPS = 8


def build() -> nn.Module:
    torch.manual_seed(0)
    blocks = (nn.Sequential(nn.Linear(4, 4, bias=False), nn.BatchNorm1d(4, momentum=m), nn.Tanh()) for m in (0.2, None))
    return nn.ModuleList(blocks)


def rows(samples: range) -> Tensor:
    return torch.stack([torch.randn(4, generator=torch.Generator().manual_seed(i)) + 1 for i in samples])


def loss_of(blocks: nn.Module, x: Tensor) -> Tensor:
    return (blocks[1](blocks[0](x)) - x).square().mean()


class Network(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.blocks = build()

    def forward(self, x: Tensor) -> Tensor:
        return loss_of(self.blocks, x)


class NormalizedTrainer(Trainer):
    """Trains on the same batches as the script, if each rank has 8 samples."""

    def open_data(self) -> None:
        pass

    def data_facts(self) -> dict[str, str]:
        return {}

    def batch(self, samples: range) -> Tensor:
        return rows(samples)

    def build_model(self) -> nn.Module:
        return Network()

    def build_optimizer(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.model.parameters())

    def learning_rate(self, step: int) -> float:
        return 0.1

    def loss(self, batch: Tensor) -> tuple[Tensor, int]:
        inject_fault(self.config.fault_tolerance.replica_id, self.step + 1, "microbatch")
        return self.model(batch) * len(batch), len(batch)


def train_plain(microbatches: int) -> nn.Module:
    blocks = build()
    optimizer = torch.optim.SGD(blocks.parameters(), 0.1)
    for step in rows(range(STEPS * microbatches * 8)).view(STEPS, microbatches, 8, 4):
        for x in step:
            (loss_of(blocks, x) / microbatches).backward()
        optimizer.step()
        optimizer.zero_grad()
    return blocks


if __name__ == "__main__":
    layout, microbatches = sys.argv[1:]
    blocks = build()
    for block in blocks if layout == "sharded" else ():
        fully_shard(block)
    optimizer = torch.optim.SGD(blocks.parameters(), 0.1)
    with outlast.run("run", *blocks, optimizer, steps=STEPS, microbatches=int(microbatches)) as run:
        for step in run:
            for microbatch in step:
                microbatch.backward(loss_of(blocks, rows(microbatch.samples(8))))
                inject_fault(run.group, step, "microbatch")
            optimizer.step()
            optimizer.zero_grad()
    if run.is_leader:
        torch.save(dict(blocks.named_buffers()), "buffers.pt")
