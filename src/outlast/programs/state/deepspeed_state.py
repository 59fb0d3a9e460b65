"""Where DeepSpeed's engines keep their state. This imports nothing of DeepSpeed.

Each rank saves its own part, as for any other model and optimizer. The parameters of the inner optimizer are the rank's
partitions of the master weights. The tracker saves what isn't mentioned here, such as the counters and the loss scale.

ZeRO 3 needs more. A parameter is empty or a gathered copy, and the rank's shard is its `ds_tensor`. The inner optimizer
has its parameters only during its step.
"""

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from outlast.core.checkpoint.flat_shards import FlatShard, Weight
from outlast.errors import UserError

_ENGINE = "runtime.engine.DeepSpeedEngine"
_OPTIMIZER = "runtime.base_optimizer.DeepSpeedOptimizer"
_STAGE_3 = "runtime.zero.stage3.DeepSpeedZeroOptimizer_Stage3"
_UNTRACKED = {
    _ENGINE: ("timers", "tput_timer"),
    _OPTIMIZER: (
        "ipg_buckets",  # scratch memory, by default a gigabyte
        "param_buffer_of_bit16_for_cpu_offload_groups",  # likewise scratch memory
        "temp_grad_buffer_for_gpu_offload",
        "_hp_optimizer_states_linked",  # a new process must make those links itself
    ),
    _STAGE_3: (  # `DeepSpeedState` has the gradients while they matter
        "_offload_boundary_param_ids",
        "grad_partitions_flat_buffer",
        "grad_partitions_flat_buffers",
        "_DeepSpeedZeroOptimizer_Stage3__param_id_to_grad_partition",
    ),
    "runtime.zero.parameter_offload.DeepSpeedZeRoOffload": ("param_coordinator",),  # decides when to prefetch
    "runtime.base_optimizer.BackwardHookStateManager": (  # these refer to a backward pass of this process
        "post_backward_callback_queued",
        "post_backward_callback_graph_task_id",
    ),
}
"""The attributes that the tracker leaves to each process, by the path of their class."""


class DeepSpeedState:
    """The state of a script's engines that neither an optimizer's `state_dict()` nor the tracker covers.

    Args:
        model: Holds the script's models.

    Attributes:
        engines: The engines among those models.
        engine_names: The tracker's names for them.
        partitioned: The parameters that ZeRO 3 has partitioned, by name.

    Raises:
        UserError: An engine keeps some of its state in files.
    """

    _outlast_label = "DeepSpeedState"

    def __init__(self, model: nn.Module) -> None:
        named = {name: module for name, module in model.named_modules(prefix="model") if _is_instance(module, _ENGINE)}
        self.engines: list[Any] = [*named.values()]
        self.engine_names = [*named]
        self._parameters: dict[str, Any] = dict(model.named_parameters("model"))
        self.partitioned = {name: p for name, p in self._parameters.items() if is_partitioned(p)}
        self._stage_3 = [engine.optimizer for engine in self.engines if _is_instance(engine.optimizer, _STAGE_3)]
        for engine in self.engines:
            _check_offloading(engine)

    @property
    def is_sharded(self) -> bool:
        """Whether an engine divides its state among the ranks."""
        return any(engine.zero_optimization() for engine in self.engines)

    def trained_names(self) -> set[str]:
        """Return the names of the parameters that engines train. Their optimizers have only the master weights."""
        trained = {id(p) for each in self.engines if each.basic_optimizer for p in each.parameters() if p.requires_grad}
        return {name for name, p in self._parameters.items() if id(p) in trained}

    def loss_scale(self) -> float:
        """Return the factor by which the only engine that trains multiplies its losses, or else 1."""
        optimizers = [engine.optimizer for engine in self.engines if engine.basic_optimizer]
        if len(optimizers) != 1 or not _is_instance(optimizers[0], "runtime.base_optimizer.ZeROOptimizer"):
            return 1.0  # the engine scales only for these
        return getattr(optimizers[0], "loss_scale", 1.0)

    @contextmanager
    def exposing_partitions(self) -> Iterator[None]:
        """Context manager in which ZeRO 3's inner optimizers have their parameters.

        From now on, they also have them during `state_dict()` and `load_state_dict()`, which would otherwise fail.
        """
        with ExitStack() as stack:
            for zero in self._stage_3:
                # With partial offloading, a second optimizer updates the partitions that stay on the GPU.
                for optimizer in filter(None, [zero.optimizer, vars(zero).get("backup_optimizer")]):
                    groups = _PartitionGroups(zero)
                    optimizer.register_state_dict_pre_hook(groups.fill)
                    optimizer.register_state_dict_post_hook(groups.restore)
                    optimizer.register_load_state_dict_pre_hook(groups.fill)
                    optimizer.register_load_state_dict_post_hook(groups.restore)
                    groups.fill(optimizer)
                    stack.callback(groups.restore, optimizer)
            yield

    def discard_gathered_weights(self) -> None:
        """Make ZeRO 3 gather its parameters anew, because their shards were loaded. All ranks call this together."""
        for engine in self.engines:
            if engine.optimizer in self._stage_3:
                engine.optimizer.checkpoint_event_prologue()
                engine.optimizer.checkpoint_event_epilogue()  # gathers the small ones, as the end of a step does
            elif engine.zero_optimization_partition_weights():  # it has no optimizer, but may hold an average
                engine.optimizer.partition_all_parameters()

    def flat_shards(self) -> Iterator[FlatShard]:
        """Describe the shards of ZeRO 3's parameters."""
        for name, p in self.partitioned.items():
            weight = Weight(name, [*p.ds_shape], [*torch.empty(p.ds_shape, device="meta").stride()])
            ranks = dist.get_process_group_ranks(p.ds_process_group)
            yield FlatShard(p.ds_tensor, ranks, p.ds_tensor.numel() * len(ranks), [weight])

    def state_dict(self) -> dict[str, Any]:
        """Return the gradients that are being accumulated, and what the shards of ZeRO 3's parameters don't show."""
        sums = {name: vars(p).get("grad_accum") for name, p in self._parameters.items()}
        return {
            "frozen": [name for name, p in self.partitioned.items() if not p.requires_grad],
            "gradient_sums": {name: each for name, each in sums.items() if each is not None},
            "gradient_shards": [*map(_accumulated, self._stage_3)],
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore that. The optimizers must have been loaded."""
        frozen = set(state["frozen"])
        for name, p in self.partitioned.items():
            p.requires_grad_(name not in frozen)
        for name, p in self._parameters.items():
            if name in state["gradient_sums"] or "grad_accum" in vars(p):
                p.grad_accum = state["gradient_sums"].get(name)
        for zero, (written, shards) in zip(self._stage_3, state["gradient_shards"], strict=True):
            if written is not None:
                zero._offload_boundary_param_ids = set(written)
            for live, stored in zip(_gradient_shards(zero), shards, strict=False):
                live.copy_(stored)
        for engine in self.engines:
            if _is_instance(engine.basic_optimizer, "ops.adam.cpu_adam.DeepSpeedCPUAdam"):
                _repeat_native_steps(engine.basic_optimizer)


class _PartitionGroups:
    """The hooks that put ZeRO 3's partitions into the parameter groups of an inner optimizer, and take them out."""

    def __init__(self, zero: Any) -> None:
        self._zero = zero
        self._earlier = list[list[list[Tensor]]]()
        """The groups' parameters before each call of `fill` that has yet to be undone."""

    def fill(self, optimizer: Optimizer, *_: object) -> None:
        self._earlier.append([group["params"] for group in optimizer.param_groups])
        for group in optimizer.param_groups:
            group["params"] = []
        for index, partition in enumerate(self._zero.fp32_partitioned_groups_flat):
            optimizer.param_groups[self._zero.sub_group_to_group_id[index]]["params"].append(partition)

    def restore(self, optimizer: Optimizer, *_: object) -> None:
        for group, parameters in zip(optimizer.param_groups, self._earlier.pop(), strict=True):
            group["params"] = parameters


def is_deepspeed_optimizer(value: Any) -> bool:
    """Return whether a value is one of the objects in which an engine wraps a PyTorch optimizer."""
    return _is_instance(value, _OPTIMIZER)


def is_partitioned(value: Any) -> bool:
    """Return whether a value is a parameter that ZeRO 3 has partitioned."""
    return isinstance(value, nn.Parameter) and vars(value).get("ds_tensor") is not None


def own_shard(parameter: Any) -> Tensor:
    """Return this rank's shard of a parameter that ZeRO 3 has partitioned, and any other parameter as it is."""
    return parameter.ds_tensor if is_partitioned(parameter) else parameter


def tracker_filters() -> dict[Any, Callable[[Any, str], bool]]:
    """Return the entries of `Scope.filters` for those of DeepSpeed's classes that have been imported."""

    def without(names: tuple[str, ...]) -> Callable[[Any, str], bool]:
        return lambda _, name: name not in names

    return {_find_class(path): without(names) for path, names in _UNTRACKED.items() if _find_class(path)}


def _check_offloading(engine: Any) -> None:
    offloads = {"offload_optimizer": engine.zero_offload_optimizer(), "offload_param": engine.zero_offload_param()}
    for name, offload in offloads.items():
        if engine.zero_optimization() and offload is not None and offload.device == "nvme":
            raise UserError(
                f'DeepSpeed\'s {name} has the device "nvme", but a checkpoint holds only what is in memory: use the '
                'device "cpu" or "none"'
            )


def _gradient_shards(zero: Any) -> list[Tensor]:
    """Return the buffers in which ZeRO 3 accumulates this rank's gradients. Earlier releases have only one."""
    return [*getattr(zero, "grad_partitions_flat_buffers", {None: zero.grad_partitions_flat_buffer}).values()]


def _accumulated(zero: Any) -> tuple[list[int] | None, list[Tensor]]:
    """Return the ids of the parameters that have got a gradient since the last step, and the buffers if any has."""
    written = getattr(zero, "_offload_boundary_param_ids", None)  # despite its name, also without offloading
    if written is None:  # an earlier release, which may even use the gradients of the last step again
        return None, _gradient_shards(zero)
    return sorted(written), _gradient_shards(zero) if written else []


def _repeat_native_steps(optimizer: Any) -> None:
    """Make as many steps on a dummy as `DeepSpeedCPUAdam` has made.

    Its native code multiplies the powers of its betas in each step. After a jump it would compute them directly, which
    rounds differently.
    """
    num_steps = max((state.get("step", 0) for state in optimizer.state.values()), default=0)
    dummies = torch.zeros(4, 1, dtype=torch.float32, device="cpu").unbind()
    for step in range(1, num_steps + 1):
        for group in optimizer.param_groups:
            optimizer.ds_opt_adam.adam_update(optimizer.opt_id, step, 0.0, *group["betas"], 1.0, 0.0, True, *dummies)


def _find_class(path: str) -> Any:
    """Return a class by its path in DeepSpeed, or an empty tuple, of which nothing is an instance."""
    module, _, name = path.rpartition(".")
    return getattr(sys.modules.get(f"deepspeed.{module}"), name, ())


def _is_instance(value: Any, path: str) -> bool:
    return issubclass(type(value), _find_class(path))
