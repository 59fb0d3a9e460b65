"""Every name of torchtitan that is private or differs between its versions 0.3 to 0.5. `logger_internals` has more."""

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from importlib import import_module
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
import torchtitan
from torch import Tensor, nn
from torchtitan.components.loss import IGNORE_INDEX

from outlast.frameworks.rejection import check_version
from outlast.utils.patching import replaced

VERSION: str = torchtitan.__version__
IS_03 = not hasattr(import_module("torchtitan.trainer"), "TrainingEngine")
SINCE_05 = hasattr(import_module("torchtitan.config"), "PrecisionConfig")

COUNTERS = ("tokens_per_expert_E", "required_bias_histogram_EB", "_cumulative_expert_counts_E")
"""Non-persistent buffers to which each forward pass adds, and which a hook of the optimizer reads and resets."""
AUX_LOSS_SUM = "instance_acc"
"""The same, for the logged value of an auxiliary loss."""
MAX_LOGITS = "max_attention_logits_H"
"""The list to which an attention layer with QK clipping appends each forward pass's largest logits."""

_REQUIRED = {
    True: "step ntokens_seen parallel_dims forward_backward_step batch_generator _forward_backward_body fwd_bwd_fn "
    "num_pipeline_parallel_microbatches optimizers.optimizers lr_schedulers.schedulers checkpointer",
    False: "microbatch_generator num_pp_microbatches engine.num_completed_steps engine.ntokens_seen "
    "engine.parallelism_context engine.forward_backward engine._forward_backward_body engine._run_forward_backward "
    "engine.garbage_collector engine.sdc_replayer engine.optim._update engine.optim._run_update engine.optim.ema "
    "engine.optim.optimizers.optimizers engine.optim.lr_schedulers.schedulers metrics_processor.step_last_log",
}[IS_03] + " train_step should_continue_training gradient_accumulation_steps metrics_processor.data_loading_times"


def check_private_api(trainer: Any) -> None:
    """Raise `ConfigError` if the trainer or the installed torchtitan lacks a name that this module uses."""
    needed = [(trainer, path) for path in _REQUIRED.split()] + [(metrics_module(), "_get_metrics_rank")]
    needed += [(manager, "_find_load_step")] if (manager := checkpointer(trainer)) else []
    found = {path: functools.reduce(lambda o, name: getattr(o, name, ...), path.split("."), o) for o, path in needed}
    check_version("torchtitan", VERSION, (path for path, value in found.items() if value is ...))


# Components --------------------------------------------------------------------------------------


def core(trainer: Any) -> Any:
    """Return the object that has `model_parts`, `device`, `ntokens_seen` and `pp_has_last_stage`."""
    return trainer if IS_03 else getattr(trainer, "engine", None)


def optimization(trainer: Any) -> Any:
    """Return the object that has `optimizers` and `lr_schedulers`, and since 0.4 also `ema`."""
    return trainer if IS_03 else trainer.engine.optim


def parallel_dims(trainer: Any) -> Any:
    """Return the object that has the degrees `pp`, `dp_replicate`, `dp_shard`, `cp` and `tp`, and their meshes."""
    return trainer.parallel_dims if IS_03 else trainer.engine.parallelism_context


def data_parallel_mesh(trainer: Any) -> Any:
    """Return the mesh of the ranks that read different batches, or None if there is only one."""
    dims = parallel_dims(trainer)
    return dims.get_mesh("batch" if IS_03 else "dp") if dims.dp_enabled else None


def data_parallel(trainer: Any) -> tuple[int, int]:
    """Return this process's data-parallel rank, and the number of such ranks."""
    mesh = data_parallel_mesh(trainer)
    return (0, 1) if mesh is None else (mesh.get_local_rank(), mesh.size())


def pipeline_microbatches(trainer: Any) -> int:
    """Return how many of the loader's batches one forward and backward call consumes."""
    return trainer.num_pipeline_parallel_microbatches if IS_03 else trainer.num_pp_microbatches


def tokens_per_microbatch(trainer: Any) -> int:
    """Return the number by which one forward and backward call raises this rank's `ntokens_seen`."""
    training = trainer.config.training
    cp = parallel_dims(trainer).cp
    if IS_03:
        return training.local_batch_size * training.seq_len // cp
    return training.num_tokens_per_microbatch_per_dp_rank // cp * trainer.num_pp_microbatches


def completed_steps(trainer: Any) -> int:
    """Return the trainer's step counter."""
    return trainer.step if IS_03 else trainer.engine.num_completed_steps


def set_progress(trainer: Any, step: int, tokens: int) -> None:
    """Set the trainer's step counter, and this rank's count of tokens."""
    vars(core(trainer)).update({"step" if IS_03 else "num_completed_steps": step, "ntokens_seen": tokens})


def checkpointer(trainer: Any) -> Any:
    """Return torchtitan's checkpoint manager, or None if the config disables it."""
    manager = getattr(core(trainer), "checkpointer", None)
    return manager if getattr(manager, "enable", True) else None


def checkpoint_config(config: Any) -> Any:
    """Return the config of an enabled checkpoint manager."""
    return config.checkpoint if IS_03 else config.checkpointer


def newest_checkpoint(manager: Any) -> int:
    """Return the step of the newest checkpoint in a manager's folder, or -1."""
    return manager._find_load_step()


def metrics_module() -> Any:
    """Return the module with torchtitan's logger classes."""
    return import_module(f"torchtitan.{'components' if IS_03 else 'observability'}.metrics")


def metrics_rank(trainer: Any) -> int:
    """Return the rank that writes to TensorBoard and Weights & Biases."""
    dims = {"parallel_dims" if IS_03 else "parallelism_context": parallel_dims(trainer)}
    return metrics_module()._get_metrics_rank(**dims, pp_schedule=trainer.config.parallelism.pipeline_parallel_schedule)


def profiler_folders(config: Any) -> list[tuple[Any, str]]:
    """Return the settings that name the profilers' folders, each as a section of the config and a field."""
    profiler = config.profiler
    if SINCE_05:
        return [(each, "save_folder") for each in (profiler.trace, profiler.memory_snapshot) if each]
    return [(profiler, "save_traces_folder"), (profiler, "save_memory_snapshot_folder")]


def loader_arguments(trainer: Any, snapshot_interval: int) -> dict[str, Any]:
    """Return the arguments with which a trainer builds its loader, except for the tokenizer and the rank's part."""
    config = trainer.config
    if IS_03:
        is_pipelined = config.parallelism.pipeline_parallel_degree > 1
        rows = config.parallelism.pipeline_parallel_microbatch_size
        return {
            "seq_len": config.training.seq_len,
            "local_batch_size": rows if is_pipelined else config.training.local_batch_size,
            "snapshot_every_n_steps": snapshot_interval,
        }
    arguments = {
        "max_context_length": (config.model if SINCE_05 else config.training).max_context_length,
        "num_tokens_per_microbatch": config.training.num_tokens_per_microbatch_per_dp_rank,
    }
    if SINCE_05:
        # Without `dp_ranks`, a loader can't communicate. See `loaders_exchange_batches`.
        arguments |= {"vision_processor": trainer.vision_processor, "dp_ranks": None}
    return arguments


def loaders_exchange_batches(config: Any) -> bool:
    """Return whether the loaders of the data-parallel ranks send each other batches while they prefetch."""
    if not SINCE_05:
        return False
    balancer = import_module("torchtitan.components.data.balancing").GlobalBalancer
    return isinstance(getattr(config.dataloader, "balancer", None), balancer.Config)


def offloads_moments(config: Any) -> bool:
    """Return whether an optimizer keeps some of its moments in host memory."""
    optimizers = config.optim.optimizer.optimizers if SINCE_05 else ()
    return any(getattr(each, "moment_cpu_offload_fraction", 0) > 0 for each in optimizers)


def auxiliary_losses(config: Any) -> tuple[bool, str]:
    """Return whether a model has an auxiliary loss, and the name of any that depends on earlier microbatches."""
    if IS_03:
        return False, ""
    base = import_module("torchtitan.models.common.aux_loss").AuxLoss
    rolling = import_module("torchtitan.models.common.moe").BatchWiseLoadBalanceLoss
    has_auxiliary_loss = any(config.model.traverse(base.Config))
    has_rolling_loss = any(config.model.traverse(rolling.Config))
    return has_auxiliary_loss, rolling.__name__ if has_rolling_loss else ""


@contextmanager
def without_layout_hooks(model: nn.Module) -> Iterator[None]:
    """Context manager in which a model's state dict holds its fused weights as they are.

    torchtitan 0.3 splits them for its checkpoints, which takes a copy and an all-gather per layer and state dict.
    """
    with ExitStack() as stack:
        for module in model.modules():
            for name in ("_state_dict_hooks", "_load_state_dict_pre_hooks"):
                hooks = getattr(module, name)
                kept = {key: hook for key, hook in hooks.items() if not _is_torchtitans(getattr(hook, "hook", hook))}
                if len(kept) < len(hooks):
                    stack.enter_context(replaced(module, name, type(hooks)(kept)))
        yield


def _is_torchtitans(function: Any) -> bool:
    return getattr(function, "__module__", "").startswith("torchtitan.")


# CUDA graphs -------------------------------------------------------------------------------------

_GRAPH = "accelerator_graph" if SINCE_05 else "cuda_graph"


def disable_cuda_graphs(config: Any) -> bool:
    """Turn CUDA graphs off in a config, and return whether they were on."""
    were_on = not getattr(config.training, f"disable_{_GRAPH}s")
    setattr(config.training, f"disable_{_GRAPH}s", True)
    if not IS_03:
        setattr(config.training, f"{_GRAPH}_per_microbatch_group", False)
        setattr(config.optim, f"enable_{_GRAPH}", False)
    if SINCE_05:
        config.profiler.kernel_spans = None  # that profiler reads the graphs
    return were_on


def unwrap_cuda_graphs(trainer: Any) -> None:
    """Make a trainer that was built with CUDA graphs run eagerly."""
    if IS_03:
        trainer.fwd_bwd_fn = trainer._forward_backward_body
        return
    engine = trainer.engine
    defers = trainer.config.parallelism.fsdp_defer_gradient_reduction
    engine._run_forward_backward = functools.partial(
        engine._forward_backward_body, defer_fsdp_gradient_reduction=defers
    )
    setattr(engine, f"_forward_backward_{_GRAPH}_enabled", False)
    setattr(engine, f"_{_GRAPH}_per_microbatch_group_enabled", False)
    engine.optim._run_update = engine.optim._update
    if hasattr(trainer, "validator"):
        setattr(trainer.validator, f"_{_GRAPH}_enabled", False)


# A training step ---------------------------------------------------------------------------------

FORWARD_BACKWARD = "forward_backward_step" if IS_03 else "forward_backward"
"""The method of `core` that `train_step` calls between reading its batches and the update."""


class PassResult(NamedTuple):
    """The result of a forward and backward call. torchtitan logs the metrics and the FLOPs only since 0.5."""

    loss: Tensor
    loss_metrics: Sequence[Mapping[str, float]] = ()
    """What the loss function has returned beside the loss, for each batch that has such values."""
    num_flops: int = 0


def placeholder_batches() -> Iterator[Any]:
    """Yield batches of one target for `train_step` to read and count. They are never computed."""
    while True:
        one = torch.ones(1, dtype=torch.int64, device="cpu")
        yield ({}, one) if IS_03 else SimpleNamespace(loss_token_counts=one[0], routing_token_counts=one)


def generate_batches(trainer: Any, batches: Sequence[Any]) -> list[Any]:
    """Return what the trainer's generator makes of some of its loader's batches."""
    copies = [(dict(inputs), labels) for inputs, labels in batches] if IS_03 else batches
    generator = (trainer.batch_generator if IS_03 else trainer.microbatch_generator)(copies)
    return [next(generator) for _ in batches]


def token_counts(batches: Sequence[Any]) -> Tensor:
    """Return the counts by which losses are divided: the targets, then any of further losses and routers."""
    if IS_03:
        return torch.stack([(labels != IGNORE_INDEX).sum() for _, labels in batches]).sum(0, keepdim=True)
    rows = [torch.cat([batch.loss_token_counts.flatten(), batch.routing_token_counts.flatten()]) for batch in batches]
    return torch.stack(rows).sum(0)


def has_several_objectives(batch: Any) -> bool:
    """Return whether a batch has a count of targets for each of several losses, as for multi-token prediction."""
    return not IS_03 and batch.loss_token_counts.numel() > 1


def forward_backward(
    trainer: Any, original: Callable[..., Any], batches: Sequence[Any], divisors: Tensor
) -> PassResult:
    """Run one forward and backward call, with `divisors` in place of the step's `token_counts`."""
    device = core(trainer).device
    divisors = divisors.to(device)
    if IS_03:
        inputs = [{k: v.to(device) if isinstance(v, Tensor) else v for k, v in each.items()} for each, _ in batches]
        labels = [each.to(device) for _, each in batches]
        part = slice(None) if trainer.parallel_dims.pp_enabled else 0
        return PassResult(original(input_dict=inputs[part], labels=labels[part], global_valid_tokens=divisors[0]))
    first = batches[0].loss_token_counts
    counts = {
        "global_loss_token_counts": divisors[: first.numel()].reshape(first.shape),
        "global_routing_token_counts": divisors[first.numel() :].reshape(batches[0].routing_token_counts.shape),
    }
    result = original(microbatch_groups=[list(batches)], **counts)
    if not SINCE_05:
        return PassResult(result.loss)
    metrics = [{name: float(value) for name, value in each.items()} for each in result.loss_metrics[0] if each]
    return PassResult(result.loss, metrics, result.num_flops)


def is_divided_like_loss(metric: str) -> bool:
    """Return whether one of the `loss_metrics` is divided by the number of targets, which a maximum isn't."""
    return import_module("torchtitan.components.loss").loss_metric_reduce_op(metric) == "sum"


@contextmanager
def once_per_step(trainer: Any) -> Iterator[None]:
    """Context manager for a step's forward and backward calls, in which the engine prepares the step only once.

    Its SDC replayer is off too, because outlast recomputes microbatches itself.
    """
    with ExitStack() as stack:
        if not IS_03:
            engine = trainer.engine
            engine.garbage_collector.run(engine.num_completed_steps + 1)
            engine.optim.zero_grad()
            stack.enter_context(replaced(engine.garbage_collector, "run", lambda *_: None))
            stack.enter_context(replaced(engine.optim, "zero_grad", lambda **_: None))
            stack.enter_context(replaced(engine, "sdc_replayer", None))
        yield


def step_result(trainer: Any, result: PassResult) -> Any:
    """Return what `train_step` expects from its forward and backward call."""
    if IS_03:
        return result.loss
    trainer.engine.loss = loss = result.loss
    metrics = [{name: loss.new_tensor(value) for name, value in each.items()} for each in result.loss_metrics]
    return SimpleNamespace(loss=loss, loss_metrics=[metrics], num_flops=result.num_flops)


# Configs and the torchft experiment --------------------------------------------------------------


def load_config(args: Sequence[str]) -> Any:
    """Return the trainer config that `torchtitan.train` would build from its arguments."""
    package = import_module("torchtitan.config")
    return package.ConfigManager().parse_args([*args]) if IS_03 else package.ConfigLoader().load([*args])


def model_config(config: Any) -> Any:
    """Return the model's part of a trainer config."""
    return config.model_spec.model if IS_03 else config.model


def batch_sizes(config: Any) -> tuple[str, int]:
    """Return the name of the global batch size in `config.training`, and a rank's microbatch size in the same unit."""
    if IS_03:
        return "global_batch_size", config.training.local_batch_size
    layout = config.parallelism
    parts = layout.num_pp_microbatches if layout.pipeline_parallel_degree > 1 else 1
    return "num_tokens_per_train_step", config.training.num_tokens_per_microbatch_per_dp_rank * parts


def fragment_function(config: Any) -> Any:
    """Return the function with which torchtitan splits a config's model into DiLoCo fragments, or None."""
    return getattr(config.model_spec, "fragment_fn", None) if IS_03 else getattr(config.model._owner, "_fragment", None)


def llm_parts(count: int, layers: int) -> list[list[str]]:
    """Return the module names of each part when torchtitan splits a language model evenly."""
    return import_module("torchtitan.distributed.pipeline_parallel")._generate_llm_fqn_per_model_part(count, layers)
