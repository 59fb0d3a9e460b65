"""A trainer with a slow warm-up.

When it joins a running job, its first training batch and its first validation batch each last until the other groups
have committed five more steps. The files `RUN.warm-up1` and `RUN.warm-up2` say that they have begun.
"""

import time

import torch
from torch import Tensor

from outlast.core.events import last_commit
from outlast.trainer import Trainer


class SlowToBegin(Trainer):
    """Fails if the other groups wait for its warm-up."""

    warmed_up = frozenset[bool]()

    def loss(self, batch: Tensor) -> tuple[Tensor, int]:
        is_training = torch.is_grad_enabled()
        if is_training not in self.warmed_up:
            self.warmed_up |= {is_training}
            first_step, deadline = last_commit(self.run_dir), time.monotonic() + 60.0
            if first_step:
                self.run_dir.with_suffix(f".warm-up{len(self.warmed_up)}").touch()
            while first_step and last_commit(self.run_dir) < first_step + 5:
                assert time.monotonic() < deadline, "the other groups are waiting for this one"
                time.sleep(0.05)
        return super().loss(batch)
