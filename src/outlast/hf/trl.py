"""Support for TRL's trainers, through their private attributes. TRL isn't imported. Tested with TRL 1.16."""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

from outlast.errors import ConfigError

NAMES = ("_metrics", "_total_train_tokens")
"""The private attributes of a TRL trainer that records per-batch metrics."""
ENTROPY_NAMES = ("entropy_coef", "_last_world_entropy", "_entropy_window_stats")
"""The attributes of a trainer with `use_adaptive_entropy`."""


def check_supported(trainer: Any) -> None:
    """Raise a `ConfigError` if a TRL trainer lacks an expected attribute, or has an unsupported setting."""
    kind, args = type(trainer).__name__, trainer.args
    names = (*NAMES, *(ENTROPY_NAMES if AdaptiveEntropy.is_used(trainer) else ()))
    if has_metrics(trainer) and (missing := [name for name in names if not hasattr(trainer, name)]):
        raise ConfigError(f"TRL's {kind} has no {missing[0]}: expected TRL 1.16, which outlast.hf was tested with")
    if not generates_completions(trainer):
        return
    if args.fsdp:
        raise ConfigError(
            f"survive({kind}): fsdp isn't supported, because sharded ranks must run each forward pass together but "
            "generate completions of different lengths; remove fsdp (a LoRA adapter helps the model fit)"
        )
    required = {"steps_per_generation": 1, "num_iterations": 1, "use_vllm": False}
    if wrong := [name for name, value in required.items() if getattr(args, name, value) != value]:
        expected = ", ".join(f"{name}={value}" for name, value in required.items())
        raise ConfigError(
            f"survive({kind}): {wrong[0]}={getattr(args, wrong[0])} generates completions outside the microbatch that "
            f"trains on them: expected {expected}, so that each microbatch generates its own"
        )


def has_metrics(trainer: Any) -> bool:
    """Return whether a trainer is a TRL trainer that records per-batch metrics."""
    return hasattr(trainer, "_metrics") and any(cls.__module__.startswith("trl.") for cls in type(trainer).__mro__)


def generates_completions(trainer: Any) -> bool:
    """Return whether a trainer generates the completions that it trains on, as GRPO does."""
    return hasattr(trainer, "_buffered_inputs")


class AdaptiveEntropy:
    """Adapts GRPO's entropy coefficient to the entropy of the entire step, across all replica groups."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    @staticmethod
    def is_used(trainer: Any) -> bool:
        """Return whether a TRL trainer has `use_adaptive_entropy` enabled."""
        return bool(getattr(trainer.args, "use_adaptive_entropy", False))

    @contextmanager
    def collecting(self, values: dict[str, Any]) -> Iterator[None]:
        """Context manager that moves a microbatch's entropy sum and token count into `values`, which groups share."""
        t = self._trainer
        t.accelerator.sync_gradients, t._entropy_window_stats = False, None  # or TRL adapts to this microbatch alone
        yield
        if t._entropy_window_stats is not None:
            values["entropy"], t._entropy_window_stats = t._entropy_window_stats.tolist(), None

    def adapt(self, step_values: Sequence[Mapping[str, Any]]) -> None:
        """Raise or lower the entropy coefficient by one increment, to move the step's entropy toward its target."""
        t, args = self._trainer, self._trainer.args
        if found := [values["entropy"] for values in step_values if "entropy" in values]:
            entropy, tokens = map(math.fsum, zip(*found, strict=True))
            t._last_world_entropy = entropy / max(tokens, 1.0)
            if t._last_world_entropy <= args.entropy_target:
                t.entropy_coef = min(t.entropy_coef + args.entropy_coef_delta, args.entropy_coef_max)
            else:
                t.entropy_coef = max(t.entropy_coef - args.entropy_coef_delta, args.entropy_coef_min)

    def state_dict(self) -> dict[str, float]:
        """Return the entropy coefficient and the last step's entropy."""
        return {name: getattr(self._trainer, name) for name in ENTROPY_NAMES[:2]}

    def load_state_dict(self, values: Mapping[str, float]) -> None:
        """Restore the entropy coefficient and the last step's entropy."""
        vars(self._trainer).update(values)


class TrlMetrics:
    """Aggregates a TRL trainer's per-batch metrics (`_metrics`) over the microbatches of all groups."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._sums = dict[str, tuple[float, float]]()
        """Metric name -> sum and count since the last log line."""
        self._entropy = AdaptiveEntropy(trainer) if AdaptiveEntropy.is_used(trainer) else None

    @property
    def _tokens(self) -> int:
        """The number of tokens trained on so far."""
        t = self._trainer
        return t.state.num_input_tokens_seen if generates_completions(t) else t._total_train_tokens

    @_tokens.setter
    def _tokens(self, value: int) -> None:
        t = self._trainer
        if generates_completions(t):
            t.state.num_input_tokens_seen = value
        else:
            t._total_train_tokens = value

    @contextmanager
    def collecting(self, values: dict[str, Any]) -> Iterator[None]:
        """Context manager that moves the metrics TRL records for a microbatch into `values`, which groups share."""
        t = self._trainer
        before, tokens = t._metrics["train"], self._tokens
        t._metrics["train"], self._tokens = defaultdict(list), 0
        try:
            with self._entropy.collecting(values) if self._entropy else nullcontext():
                yield
        finally:
            recorded, t._metrics["train"] = t._metrics["train"], before
            values["trained tokens"], self._tokens = int(self._tokens), tokens
        values["metrics"] = {name: [*map(float, found)] for name, found in recorded.items() if name != "step_time"}

    def add(self, values: Mapping[str, Any]) -> None:
        """Add a microbatch's metrics to the running means that the next log line reports."""
        self._sums = self.state_dict()["sums"]
        for name, found in values["metrics"].items():
            if name != "num_tokens":
                valid = [value for value in found if not (math.isnan(value) and generates_completions(self._trainer))]
                total, count = self._sums.get(name, (0.0, 0))
                self._sums[name] = (total + sum(valid), count + len(valid))
        self._tokens += values["trained tokens"]
        self._publish()

    def end_step(self, step_values: Sequence[Mapping[str, Any]]) -> None:
        """Update and record GRPO's adaptive entropy coefficient, if enabled, from all microbatches of a step."""
        if self._entropy:
            self._entropy.adapt(step_values)
            self.add({"metrics": {"entropy_coef": [self._trainer.entropy_coef]}, "trained tokens": 0})

    def _publish(self) -> None:
        metrics = self._trainer._metrics["train"]
        for name, (total, count) in self._sums.items():
            metrics[name] = [total / count if count else math.nan]
        metrics["num_tokens"] = [self._tokens]

    def state_dict(self) -> dict[str, Any]:
        """Return the trained token count, the metric sums since the last log line, and any adaptive entropy state."""
        metrics = self._trainer._metrics["train"]  # a log line empties it
        return {
            "tokens": self._tokens,
            "sums": {n: v for n, v in self._sums.items() if n in metrics},
            **({"entropy": self._entropy.state_dict()} if self._entropy else {}),
        }

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """Restore the trained token count, the metric sums since the last log line, and any adaptive entropy state."""
        t = self._trainer
        self._tokens, self._sums = values["tokens"], dict(values["sums"])
        if self._entropy:
            self._entropy.load_state_dict(values.get("entropy", {}))  # older checkpoints have none
        t._metrics["train"].clear()
        self._publish()
