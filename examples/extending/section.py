"""A custom config section: `[noise]` in a config file, `--noise.share` on the command line."""

from dataclasses import dataclass, field

import torch
from torch import Tensor

from outlast.trainer import Trainer
from outlast.trainer.config import Config


@dataclass(frozen=True)
class Noise:
    """Random replacement of tokens during training."""

    share: float = 0.05
    """Fraction of tokens to replace."""
    loud: bool = field(default=False, metadata={"trajectory": False})
    """Log the fraction at startup. This doesn't affect the weights, so it may differ when a run is resumed."""

    def check(self) -> None:
        if not 0 <= self.share < 1:
            raise ValueError(f"share = {self.share}: expected at least 0 and less than 1")


@dataclass(frozen=True)
class NoiseConfig(Config):
    """The built-in config, plus `[noise]`."""

    noise: Noise = field(default_factory=Noise)


class NoiseTrainer(Trainer):
    """Run with `outlast train --trainer examples.extending.section:NoiseTrainer --noise.share=0.1`."""

    config_class = NoiseConfig

    def open_data(self) -> None:
        super().open_data()
        assert isinstance(self.config, NoiseConfig)
        self.noise = self.config.noise
        if self.noise.loud:
            self.say(f"{self.noise.share:.0%} of the tokens are noise")

    def batch(self, samples: range) -> Tensor:
        tokens = super().batch(samples)
        for row, index in zip(tokens, samples, strict=True):
            generator = torch.Generator().manual_seed(index)
            replaced = torch.rand(len(row), generator=generator) < self.noise.share
            row[replaced] = torch.randint(self.corpus.vocab_size, (int(replaced.sum()),), generator=generator)
        return tokens
