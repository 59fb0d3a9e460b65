"""A custom dataset. Each sample is a pure function of its index, so any group can compute any microbatch."""

import torch
from torch import Tensor, nn

from outlast.trainer import Trainer
from outlast.trainer.models import build

DIGITS = 10


class CountingTrainer(Trainer):
    """Run with `outlast train --trainer examples.extending.dataset:CountingTrainer`."""

    def open_data(self) -> None:
        """Skip opening a corpus, because the samples are generated."""

    def data_facts(self) -> dict[str, str]:
        return {"counting": "1"}  # increment when `batch` changes, so that older checkpoints are rejected

    def batch(self, samples: range) -> Tensor:
        return torch.stack([self.sample(index) for index in samples])

    def sample(self, index: int) -> Tensor:
        """Return seq_len + 1 digits that count up by 1 to 5. The sample's index seeds its randomness."""
        generator = torch.Generator().manual_seed(self.config.training.seed * 1_000_003 + index)
        first, stride = torch.randint(1, 6, (2,), generator=generator)
        return (first + stride * torch.arange(self.config.training.seq_len + 1)) % DIGITS

    def build_model(self) -> nn.Module:
        return build(self.config.model, DIGITS, self.config.training.seq_len)
