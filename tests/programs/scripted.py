"""Trainers whose results can be computed by hand, and one with an unusual model. None is aware of replica groups."""

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from outlast.trainer import Trainer

SIZES = ((1, 63), (0, 64), (3, 5), (131,))
"""Parameter sizes per block: odd ones, an empty one, and ones smaller and larger than a codec block."""
NUMEL = sum(map(sum, SIZES)) + 1


class ParameterBlocks(nn.Module):
    """A list of blocks of zero-initialized parameters, plus one scalar parameter. It has no forward pass."""

    def __init__(self) -> None:
        super().__init__()
        self.blocks = nn.ModuleList(nn.ParameterList(torch.zeros(n) for n in sizes) for sizes in SIZES)
        self.last = nn.Parameter(torch.zeros(()))


class QuadraticTrainer(Trainer):
    """Each sample is a point. The loss per token is half the squared distance of every parameter from that point.

    Odd-numbered samples have `odd_tokens` tokens; the others have one.
    """

    odd_tokens = 1

    def open_data(self) -> None:
        """Do nothing: the samples are synthetic."""

    def data_facts(self) -> dict[str, Any]:
        """Return no metadata: the samples depend only on their indices."""
        return {}

    def batch(self, samples: range) -> Tensor:
        """Return rows of (sample index, point)."""
        return torch.tensor([[i, (i * 37 % 64 - 32) / 8] for i in samples])

    def build_model(self) -> nn.Module:
        """Build a model of zeros."""
        return ParameterBlocks()

    def build_optimizer(self) -> torch.optim.Optimizer:
        """Build plain SGD."""
        return torch.optim.SGD(self.params, lr=self.config.optimizer.lr)

    def loss(self, batch: Tensor) -> tuple[Tensor, int]:
        """Return the loss summed over tokens, and the token count."""
        loss, tokens = torch.zeros(()), 0
        for number, point in batch.tolist():
            count = self.odd_tokens if number % 2 else 1
            loss = loss + sum(((p - point).square().sum() for p in self.params), torch.zeros(())) * (count / 2)
            tokens += count
        return loss, tokens


class ConstantStepTrainer(QuadraticTrainer):
    """Moves a group's weights by a constant each step instead of training: group 0 by -1, group 1 by -3, and so on."""

    def update(self, grad: Tensor, norm: float, lr: float) -> None:
        """Subtract `stride` from every parameter."""
        with torch.no_grad():
            for p in self.params:
                p -= self.stride(p)

    def stride(self, p: Tensor) -> Tensor:
        """Return a parameter's decrement per step."""
        return torch.full_like(p, 1.0 + 2 * self.config.fault_tolerance.replica_id)


class RandomWeightsTrainer(QuadraticTrainer):
    """Sets a group's weights to random values each step. They are multiples of 1/64, so their means are exact."""

    updates = 0

    def update(self, grad: Tensor, norm: float, lr: float) -> None:
        """Draw weights that depend on the group and the step, and record them in `latest_weights`."""
        self.updates += 1
        generator = torch.Generator().manual_seed(1000 * self.config.fault_tolerance.replica_id + self.updates)
        with torch.no_grad():
            for p in self.params:
                p.copy_(torch.randint(-256, 256, p.shape, generator=generator) / 64)
        self.latest_weights = {name: p.detach().clone() for name, p in self.model.named_parameters()}


class Odd(nn.Module):
    """A classifier with every kind of tensor besides float32 parameters.

    One layer is frozen, one is bfloat16, the head is tied to the embedding, and a BatchNorm has floating-point and
    integer buffers.
    """

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(11, 6)
        self.frozen = nn.Linear(6, 6).requires_grad_(False)
        self.blocks = nn.ModuleList([nn.Linear(6, 6, dtype=torch.bfloat16), nn.Linear(6, 6)])
        self.norm = nn.BatchNorm1d(6)
        self.head = nn.Linear(6, 11, bias=False)
        self.head.weight = self.embed.weight

    def forward(self, x: Tensor) -> Tensor:
        h = self.frozen(self.embed(x))
        h = h + self.blocks[0](h.bfloat16()).float()
        return self.head(self.norm(h + self.blocks[1](h).tanh()))


class OddTrainer(QuadraticTrainer):
    """Trains `Odd` to add 3 modulo 11."""

    def batch(self, samples: range) -> Tensor:
        """Return four integers per sample."""
        return torch.tensor([[(i * 7 + k * k) % 11 for k in range(4)] for i in samples])

    def build_model(self) -> nn.Module:
        """Build the model from the seeded RNG."""
        return Odd()

    def build_optimizer(self) -> torch.optim.Optimizer:
        """Build the default optimizer."""
        return Trainer.build_optimizer(self)

    def loss(self, batch: Tensor) -> tuple[Tensor, int]:
        """Return the summed cross-entropy, and the target count."""
        x = batch.flatten()
        return F.cross_entropy(self.model(x), (x + 3) % 11, reduction="sum"), len(x)
