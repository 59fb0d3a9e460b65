"""Trainers that hang, or are slow, at a chosen point."""

import ctypes
import time

from torch import Tensor

from outlast.trainer import Trainer


class Hangs(Trainer):
    """Hangs while loading a batch.

    The file `RUN.GROUP.STEP` holds the duration in seconds, or "holds the GIL". It is deleted first, so the hang
    happens once.
    """

    def batch(self, samples: range) -> Tensor:
        where = f"{self.config.fault_tolerance.replica_id}.{self.step + 1}"
        fault_file = self.run_dir.with_suffix(f".{where}")
        if fault_file.exists():
            fault = fault_file.read_text()
            fault_file.unlink()
            if fault == "holds the GIL":
                ctypes.PyDLL(None).usleep(3_000_000)
            else:
                time.sleep(float(fault))
        return super().batch(samples)


class Compiles(Trainer):
    """Is slow on the first batch of a smaller size, as a model that recompiles is."""

    had_small = False

    def loss(self, batch: Tensor) -> tuple[Tensor, int]:
        if len(batch) < self.config.training.local_batch_size and not self.had_small:
            self.had_small = True
            time.sleep(5.0)
        return super().loss(batch)


class Evaluates(Trainer):
    """Has one slow evaluation, at step 5."""

    def evaluate(self) -> dict[str, float]:
        time.sleep(5.0 if self.step == 5 else 0.0)
        return {"slept": 1.0}


class SlowSample(Trainer):
    """Loads one sample slowly in every group and incarnation. `RUN.slow` holds its index and the delay in seconds."""

    def batch(self, samples: range) -> Tensor:
        """Return the batch, late if it holds the slow sample."""
        if (fault_file := self.run_dir.with_suffix(".slow")).exists():
            sample, seconds = fault_file.read_text().split()
            time.sleep(float(seconds) if int(sample) in samples else 0.0)
        return super().batch(samples)


class Recompiles(Trainer):
    """Takes 5 s for the tenth microbatch of each incarnation of group 1, which other groups compute quickly."""

    num_microbatches = 0

    def loss(self, batch: Tensor) -> tuple[Tensor, int]:
        self.num_microbatches += 1
        if self.config.fault_tolerance.replica_id == 1 and self.num_microbatches == 10:
            time.sleep(5.0)
        return super().loss(batch)
