"""Training metrics: console lines, and scalars for the metric backends."""

import math
import resource
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import torch

from outlast.config.context.launch_context import launch_context
from outlast.trainer.backends import Backends
from outlast.trainer.config import Config
from outlast.utils.files.own_writes import own_writes
from outlast.utils.messages.formatting import format_duration
from outlast.utils.messages.log import logger
from outlast.utils.processes.rank_env import RankEnv


class Metrics:
    """Computes throughput and reports one process's metrics.

    Args:
        config: The run's config.
        run_dir: The run directory.
        flops: FLOPs per token, for the forward and backward pass together.
        device: This rank's device. Default: the CPU.
        ranks: The number of ranks per group.
        is_cross_entropy: Whether the loss is in nats per token. If not, no perplexity is reported.
    """

    def __init__(
        self,
        config: Config,
        run_dir: Path,
        flops: float = 0.0,
        device: torch.device | None = None,
        ranks: int = 1,
        is_cross_entropy: bool = True,
    ) -> None:
        self.config = config
        self.run_dir = run_dir
        self.backends = Backends(config.metrics, run_dir, config.checkpoint.store)
        self._gpu = device if device is not None and device.type == "cuda" else None
        self._peak_flops = 1e12 * (config.metrics.peak_tflops or gpu_tflops(self._gpu))
        self._flops = flops
        self._ranks = ranks
        self._is_cross_entropy = is_cross_entropy
        self._has_own_console = not launch_context.is_launched and RankEnv.from_env().rank == 0
        """Whether this is rank 0 of a group that was started by hand, whose terminal shows no leader's lines."""
        self.restart_clock()

    def restart_clock(self) -> None:
        """Start a new measurement window, so that earlier work such as startup or loading doesn't lower the rates."""
        self._window_start = time.perf_counter()
        self._tokens = self._computed_tokens = self._steps = 0
        self._seconds_by_name: Counter[str] = Counter()

    @contextmanager
    def timed(self, name: str) -> Iterator[None]:
        """Time the enclosed block, and report its fraction of wall time as `time/NAME`."""
        started = time.perf_counter()
        try:
            yield
        finally:
            self._seconds_by_name[name] += time.perf_counter() - started  # pyright: ignore[reportArgumentType]

    def step(self, steps: range, tokens: int, computed: int, values: Mapping[str, float], speaks: bool) -> None:
        """Record committed steps, and report at the first step, every `metrics.log_freq` steps, and the last.

        Args:
            steps: The steps' numbers, counted from 1. Only a semi-synchronous commit covers several.
            tokens: The number of loss targets in these steps.
            computed: The number of tokens that the model processed, including prompts and padding.
            values: The loss, the learning rate, and any other scalars to report.
            speaks: Whether this process is the leader, which reports for the run.
        """
        self.backends.follow_leader(speaks)
        self._tokens += tokens
        self._computed_tokens += computed
        self._steps += len(steps)
        last = self.config.training.steps
        every = self.config.metrics.log_freq
        if not any(step % every == 0 or step in (1, last) for step in steps):
            return
        step = steps[-1]
        if speaks or self._has_own_console:
            seconds = max(time.perf_counter() - self._window_start, 1e-9)
            performance = self._performance_metrics(seconds, values.get("groups", 1.0))
            eta = (last - step) * seconds / self._steps
            logger.info(_format_step_line(step, last, {**values, **performance}, eta))
            if speaks:
                self.backends.scalars(step, {**values, **performance})
        self.restart_clock()

    def _performance_metrics(self, seconds: float, groups: float) -> dict[str, float]:
        """Return the throughput of the whole run, and this process's memory use and time breakdown."""
        rate = self._tokens / seconds
        performance = {"tokens_per_second": rate, "memory_gb": self._peak_memory_bytes() / 1e9}
        if self._peak_flops and self._flops:
            performance["mfu"] = (
                self._computed_tokens / seconds * self._flops / (self._peak_flops * self._ranks * groups)
            )
        return performance | {f"time/{name}": spent / seconds for name, spent in self._seconds_by_name.items()}

    def _peak_memory_bytes(self) -> int:
        """Return this process's peak memory in bytes: reserved GPU memory, or on a CPU the resident set size."""
        if self._gpu is None:
            return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
        return torch.cuda.max_memory_reserved(self._gpu)

    def validation(self, step: int, loss: float) -> None:
        """Report the validation loss, and the perplexity if the loss is a cross-entropy."""
        line = f"step {step}: validation loss {loss:.4f}"
        values = {"validation/loss": loss}
        if self._is_cross_entropy:
            values["validation/perplexity"] = perplexity = math.exp(min(loss, 700.0))
            line += f"  perplexity {perplexity:,.2f}"
        logger.info(line)
        self.backends.scalars(step, values)

    def samples(self, step: int, texts: Mapping[str, str]) -> None:
        """Append generated continuations, keyed by prompt, to `samples.md` and send them to the backends."""
        text = "".join(
            f"### {prompt!r}\n\n```\n{prompt}{continuation}\n```\n\n" for prompt, continuation in texts.items()
        )
        try:
            with own_writes(), (self.run_dir / "samples.md").open("a", encoding="utf-8") as f:
                f.write(f"## Step {step}\n\n{text}")
        except OSError as e:
            logger.warning(f"samples.md can't be written: {e.strerror}")
        self.backends.text(step, "samples", text)

    def evaluation(self, step: int, values: Mapping[str, float]) -> None:
        """Report the results of `Trainer.evaluate`."""
        logger.info(f"step {step}: evaluation: " + "  ".join(f"{k} {v:.4g}" for k, v in values.items()))
        self.backends.scalars(step, {f"evaluation/{k}": v for k, v in values.items()})

    def close(self, is_finished: bool = True) -> None:
        """Flush and close the backends. Unless the run is finished, another process will continue their logs."""
        if not is_finished:
            self.backends.follow_leader(is_leader=False)
        self.backends.close()


def _format_step_line(step: int, total_steps: int, values: Mapping[str, float], eta: float) -> str:
    """Format a step's console line. MFU appears only if it is known, and the data wait only from 5%."""
    data_wait = values.get("time/data", 0.0)
    parts = [
        f"step {step}/{total_steps}",
        f"round {values['round']} (fragment {values['fragment']})" if "round" in values else "",
        f"loss {values['loss']:.4f}" if "loss" in values else "",
        f"lr {values['lr']:.2e}",
        f"grad norm {values['grad_norm']:.3f}" if "grad_norm" in values else "",
        f"{values['tokens_per_second']:,.0f} tokens/s" if values["tokens_per_second"] else "",
        f"MFU {values['mfu']:.1%}  {values['memory_gb']:.1f} GB" if "mfu" in values else "",
        f"sent {values['sent_bytes'] / 1e6:.2f} MB" if "sent_bytes" in values else "",
        f"computing {values['time/steps']:.0%}" if "time/steps" in values else "",
        f"waiting for data {data_wait:.0%}" if data_wait >= 0.05 else "",
        f"ETA {format_duration(eta)}",
    ]
    return "  ".join(filter(None, parts))


_PEAK_TFLOPS = {
    "H100 PCIe": 756,
    "H100 NVL": 835,
    "H100": 989,
    "H200": 989,
    "B200": 2250,
    "A100": 312,
    "L40S": 362,
    "MI300X": 1307,
}
"""Peak dense bfloat16 TFLOPS from the vendors' data sheets, keyed by a substring of the device name."""


def gpu_tflops(device: torch.device | None) -> float:
    """Return a GPU's peak TFLOPS, or 0 if it is unknown."""
    if device is None:
        return 0.0
    name = torch.cuda.get_device_name(device)
    return next((peak for key, peak in _PEAK_TFLOPS.items() if key in name), 0.0)
