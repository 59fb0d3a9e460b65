"""Support for TRL's trainers, through their private attributes. TRL isn't imported."""

import math
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import torch

from outlast.config.context.launch_context import launch_context
from outlast.core.run_dir.run_identity import PADDING
from outlast.errors import ConfigError
from outlast.frameworks.rejection import reject_unsupported
from outlast.frameworks.subclasses import is_from, user_attributes
from outlast.programs.api.checks.collectives import describe_remedy, reject_difference
from outlast.utils.batch_multiplier import batch_multiplier
from outlast.utils.patching import assigned, replaced
from outlast.utils.tested_versions import NEWEST_TESTED, warn_if_untested

OPTIONS = ("reproducible", "prompts_per_item")
"""The options of `survive` that aren't arguments of `outlast.run`."""
NAMES = ("_metrics", "_stored_metrics", "stats")
"""The attributes in which TRL's trainers record per-batch metrics."""
ENTROPY_NAMES = ("entropy_coef", "_last_world_entropy", "_entropy_window_stats")
"""The attributes of a trainer with `use_adaptive_entropy`."""
_TOTALS = (
    *("_on_policy_loss_total", "_off_policy_loss_total", "_on_policy_step_equiv", "_off_policy_step_equiv"),
    *("_matched_sum", "_unmatched_sum", "_matched_step_eq", "_unmatched_step_eq"),
)
"""The sums that GOLD and IW-OPD keep for their next log line."""
_EXTERNAL = ("use_vllm", "use_transformers_continuous_batching", "rollout_func", "tools", "environment_factories")
"""The attributes that are set if completions may depend on more than the prompts, the weights and the RNGs."""
_CUDNN_PADDING = 128
"""The multiple to which TRL pads on some GPUs. That is for cuDNN's attention, which a run turns off."""
_MAX_REFUSALS = 32
"""How often a vLLM server is asked to start a weight update."""
_UPDATE_S = 600.0
"""How long the server may take to answer."""


def check_supported(trainer: Any, options: Mapping[str, Any] | None = None) -> None:
    """Raise a `ConfigError` if a TRL trainer lacks an expected attribute, or has an unsupported setting."""
    prompts = (options or {}).get("prompts_per_item", 1)
    name = type(trainer).__name__
    if type(prompts) is not int or prompts < 1:
        raise ConfigError(f"survive({name}): prompts_per_item={prompts!r}: expected a positive integer")
    if not is_from(trainer, "trl"):
        return
    _check_private_attributes(trainer)
    warn_if_untested("trl", getattr(sys.modules.get("trl"), "__version__", ""))
    reject_unsupported(trainer, _unsupported_settings(trainer))
    if getattr(trainer, "calculate_KL", False) and (launch_context.ddp_ranks or 1) > 1:
        reject_difference(
            f"{name} estimates its KL term from one rank's batch instead of all: {describe_remedy(False)}"
        )


def _check_private_attributes(trainer: Any) -> None:
    """Raise a `ConfigError` if a TRL trainer lacks a private attribute that is needed for its features."""
    names: list[str] = []
    if _adapts_entropy(trainer):
        names += ENTROPY_NAMES
    if generates_completions(trainer):
        names += ["_metrics", counter_name(trainer)]
    if missing := [name for name in names if not hasattr(trainer, name)]:
        tested = NEWEST_TESTED["trl"]
        raise ConfigError(f"TRL's {type(trainer).__name__} has no {missing[0]}: expected the tested version, {tested}")


def _unsupported_settings(trainer: Any) -> dict[str, Any]:
    """Return the message for each unsupported setting -> whether a TRL trainer has that setting."""
    args = trainer.args
    is_online = generates_completions(trainer) or (
        _trl_attribute(trainer, "generation_config") and getattr(trainer, "lmbda", 1) > 0
    )
    uses_vllm = getattr(trainer, "use_vllm", False)
    has_rollout_worker = hasattr(trainer, "rollout_worker")
    generates_with_fsdp = is_online and args.fsdp
    ranks_share_server = uses_vllm and args.vllm_mode == "server" and args.world_size > 1
    ranks_generate_together = uses_vllm and args.vllm_mode == "colocate" and args.vllm_tensor_parallel_size > 1
    groups_share_files = launch_context.num_groups > 1 and getattr(
        getattr(trainer, "vllm_generation", None), "lora_sync", False
    )
    casts_weights = (
        getattr(trainer, "use_transformers_continuous_batching", False)
        and (args.bf16 or args.fp16)
        and any(p.dtype == torch.float32 for p in trainer.model.parameters())
    )
    has_images = getattr(trainer, "_vlm_collator", None) is not None
    buffers_images = has_images and args.gradient_accumulation_steps * batch_multiplier() > 1
    return {
        "its rollout worker generates in the background, so groups would train on different queues of completions: "
        "use GRPOTrainer or DistillationTrainer": has_rollout_worker,
        "fsdp isn't supported, because sharded ranks must run each forward pass together but generate completions of "
        "different lengths; remove fsdp (a LoRA adapter helps the model fit)": generates_with_fsdp,
        "TRL connects only a group's first rank to the vLLM server, but each rank generates: use one rank per group": (
            ranks_share_server
        ),
        "vllm_tensor_parallel_size makes ranks generate together, but each has its own prompts: set it to 1": (
            ranks_generate_together
        ),
        "it sends adapters to vLLM through files, which the groups would overwrite for each other: start the server "
        "without --enable-lora": groups_share_files,
        "continuous batching casts the weights to 16 bits, in only the groups that generate: turn it off, or give all "
        "parameters that dtype": casts_weights,
        "it buffers images, which can't be sent to other groups: use DistillationTrainer": buffers_images,
    }


def _trl_attribute(trainer: Any, *names: str) -> str:
    """Return the first of the names that TRL itself has assigned on a trainer, or an empty string."""
    assigned = vars(trainer).keys() - user_attributes(trainer).keys() if is_from(trainer, "trl") else ()
    return next((name for name in names if name in assigned), "")


def counter_name(trainer: Any) -> str:
    """Return the attribute in which a trainer that buffers completions counts its microbatches."""
    return _trl_attribute(trainer, "_buffer_step") or "_step"


def has_metrics(trainer: Any) -> bool:
    """Return whether a trainer is a TRL trainer that records per-batch metrics."""
    return bool(_trl_attribute(trainer, *NAMES))


def generates_completions(trainer: Any) -> bool:
    """Return whether a trainer generates the completions that it trains on into a buffer, as GRPO does."""
    return is_from(trainer, "trl") and hasattr(trainer, "_buffered_inputs")


def is_reproducible(trainer: Any) -> bool:
    """Return whether a trainer that was passed to `survive` takes nothing from a server, a tool or the like."""
    is_external = is_from(trainer, "trl") and any(
        getattr(trainer, name, None) for name in (*_EXTERNAL, "teacher_client")
    )
    return bool(trainer._run_options.get("reproducible", True)) and not is_external


def moving_teacher(trainer: Any) -> list[Any]:
    """Return the teacher of self-distillation if it is a separate model that follows the student."""
    if getattr(trainer.args, "teacher_model_kind", "") != "ema":
        return []
    for callback in trainer.callback_handler.callbacks:  # it would add an adapter after the run has begun
        if getattr(callback, "_initialized", None) is False and hasattr(callback, "teacher_adapter_name"):
            callback._initialize_teacher_adapter()
    return [] if trainer.teacher_model is trainer.model else [trainer.teacher_model]


def pads_by_gpu(trainer: Any) -> bool:
    """Return whether TRL may have chosen a trainer's padding by the GPU, and the run's hosts may have other GPUs."""
    args = trainer.args
    ft = launch_context.config.fault_tolerance
    is_automatic = getattr(type(args), "pad_to_multiple_of", None) == "auto"
    may_differ = ft.mixed_hardware or launch_context.is_semi_sync
    return may_differ and is_automatic and args.pad_to_multiple_of in (None, _CUDNN_PADDING)


def use_common_padding(trainer: Any, stored: Mapping[str, Any], stack: ExitStack) -> None:
    """Pad as the run with the fingerprint `stored` has, and otherwise not at all, until `stack` closes."""
    padding = _CUDNN_PADDING if stored.get(PADDING) == repr(_CUDNN_PADDING) else None
    for owner in (trainer, trainer.args, trainer.data_collator):
        if getattr(owner, "pad_to_multiple_of", "absent") in (None, _CUDNN_PADDING):
            stack.enter_context(assigned(owner, "pad_to_multiple_of", padding))


def keep_base_weights(trainer: Any, stack: ExitStack) -> None:
    """Undo the rounding from merging and unmerging an adapter for vLLM, which only some groups do in a step."""
    if not (getattr(trainer, "use_vllm", False) and hasattr(trainer.model, "peft_config")):
        return
    owner = getattr(trainer, "vllm_generation", trainer)
    sync = getattr(owner, name := "_move_model_to_vllm" if owner is trainer else "sync_weights")

    def sync_and_restore() -> None:
        layers = [module.get_base_layer() for module in trainer.model.modules() if hasattr(module, "base_layer")]
        saved = [
            (m, key, p, p.data.to("cpu", copy=True)) for m in layers for key, p in m.named_parameters(recurse=False)
        ]
        sync()
        for layer, key, p, values in saved:
            p.data.copy_(values)
            setattr(layer, key, p)  # a quantized layer gets a new parameter

    stack.enter_context(replaced(owner, name, sync_and_restore))


def close_abandoned_updates(trainer: Any, stack: ExitStack) -> None:
    """Finish a weight update that a killed process has left open, because its vLLM server would start no other.

    That happens only after a refusal. A server with N workers also reports a refused request's error for the next
    N - 1 requests, which it does execute, so a healthy one must get none, and TRL's retries would add more.
    """
    client = getattr(getattr(trainer, "vllm_generation", trainer), "vllm_client", None)
    if client is None or not hasattr(client, "_start_weight_update"):  # older versions have another protocol
        return
    import requests  # a dependency of the client

    start = client._start_weight_update

    def start_or_reopen() -> None:
        with suppress(requests.ConnectionError):
            for _ in range(_MAX_REFUSALS):
                if requests.post(f"{client.base_url}/start_weight_update", json={}, timeout=_UPDATE_S).ok:
                    return
                requests.post(f"{client.base_url}/finish_weight_update", json={}, timeout=_UPDATE_S)
        start()  # retries, and raises TRL's error

    stack.enter_context(replaced(client, "_start_weight_update", start_or_reopen))


def _adapts_entropy(trainer: Any) -> bool:
    return bool(getattr(trainer.args, "use_adaptive_entropy", False))


class TrlMetrics:
    """Aggregates a TRL trainer's per-batch metrics over the microbatches of all groups.

    GRPO's adaptive entropy coefficient follows one of them: the entropy of the entire step.
    """

    _outlast_label = "TrlMetrics"

    def __init__(self, trainer: Any) -> None:
        self._trainer = t = trainer
        self._sums = dict[str, tuple[float, float]]()
        """Metric name -> sum and count since the last log line."""
        self._adapts_entropy = _adapts_entropy(t)
        self.name = name = _trl_attribute(t, *NAMES)
        self._owner, self._key = (vars(t), name) if name == "stats" else (getattr(t, name), "train")
        """Where the lists of values are."""
        self._totals = [name for name in _TOTALS if hasattr(t, name)]

    @property
    def _tokens(self) -> int:
        """The number of tokens trained on so far, or 0 if the trainer doesn't count them."""
        t = self._trainer
        return t.state.num_input_tokens_seen if generates_completions(t) else getattr(t, "_total_train_tokens", 0)

    @_tokens.setter
    def _tokens(self, value: int) -> None:
        t = self._trainer
        if generates_completions(t):
            t.state.num_input_tokens_seen = value
        elif hasattr(t, "_total_train_tokens"):
            t._total_train_tokens = value

    @contextmanager
    def collecting(self, values: dict[str, Any]) -> Iterator[None]:
        """Context manager that moves the metrics TRL records for a microbatch into `values`, which groups share."""
        t = self._trainer
        with self.recording(values):
            if self._adapts_entropy:  # or TRL adapts to this microbatch alone
                t.accelerator.sync_gradients = False
                t._entropy_window_stats = None
            yield
            if self._adapts_entropy and t._entropy_window_stats is not None:  # the entropy's sum and token count
                values["entropy"], t._entropy_window_stats = t._entropy_window_stats.tolist(), None

    @contextmanager
    def recording(self, values: dict[str, Any]) -> Iterator[None]:
        """Context manager that moves the metrics that TRL records into `values`, for `add`."""
        t = self._trainer
        owner = self._owner
        key = self._key
        before = owner[key]
        tokens = self._tokens
        totals = self._current_totals()
        owner[key] = defaultdict(list)
        self._tokens = 0
        vars(t).update(dict.fromkeys(totals, 0.0))
        try:
            yield
        finally:
            recorded, owner[key] = owner[key], before
            values["trained tokens"], self._tokens = int(self._tokens), tokens
            values |= self._current_totals()
            vars(t).update(totals)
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
        vars(self._trainer).update({n: total + values.get(n, 0.0) for n, total in self._current_totals().items()})
        self._publish()

    def end_step(self, step_values: Sequence[Mapping[str, Any]]) -> None:
        """Change an adaptive entropy coefficient by one increment, to move the step's entropy toward its target."""
        if not self._adapts_entropy:
            return
        t = self._trainer
        args = self._trainer.args
        if found := [values["entropy"] for values in step_values if "entropy" in values]:
            entropy, tokens = map(math.fsum, zip(*found, strict=True))
            t._last_world_entropy = entropy / max(tokens, 1.0)
            if t._last_world_entropy <= args.entropy_target:
                t.entropy_coef = min(t.entropy_coef + args.entropy_coef_delta, args.entropy_coef_max)
            else:
                t.entropy_coef = max(t.entropy_coef - args.entropy_coef_delta, args.entropy_coef_min)
        self.add({"metrics": {"entropy_coef": [t.entropy_coef]}, "trained tokens": 0})

    def _current_totals(self) -> dict[str, float]:
        return {name: getattr(self._trainer, name) for name in self._totals}

    def _publish(self) -> None:
        metrics = self._owner[self._key]
        for name, (total, count) in self._sums.items():
            metrics[name] = [total / count if count else math.nan]
        if self._tokens:
            metrics["num_tokens"] = [self._tokens]

    def state_dict(self) -> dict[str, Any]:
        """Return the trained token count, the metric sums since the last log line, and any adaptive entropy state."""
        metrics = self._owner[self._key]  # a log line empties it
        entropy = {name: getattr(self._trainer, name) for name in ENTROPY_NAMES[:2] if self._adapts_entropy}
        return {
            "tokens": self._tokens,
            "sums": {n: v for n, v in self._sums.items() if metrics.get(n)},
            **({"entropy": entropy} if entropy else {}),
            **self._current_totals(),
        }

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """Restore the trained token count, the metric sums since the last log line, and any adaptive entropy state."""
        self._tokens = values["tokens"]
        self._sums = dict(values["sums"])
        if self._adapts_entropy:
            vars(self._trainer).update(values.get("entropy", {}))  # older checkpoints have none
        vars(self._trainer).update({name: values.get(name, 0.0) for name in self._totals})
        self._owner[self._key].clear()
        self._publish()
