"""Support for `TrainingArguments(fsdp=...)`, with which accelerate shards the model across a group's ranks.

The trainer sees a single process, because the run divides the work. accelerate sees the group's ranks only while it
wraps the model, and while they write or read a checkpoint together. Each group has its own `torch.distributed` world.

On a CPU, transformers ignores `fsdp` and replicates the model; here it is sharded on a CPU too.
"""

import dataclasses
import itertools
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from accelerate import FullyShardedDataParallelPlugin
from accelerate.utils import DistributedType
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, OffloadPolicy
from transformers import __version__

from outlast.frameworks.rejection import reject_undividable
from outlast.utils.patching import assigned


def accelerate_states(trainer: Any) -> tuple[Any, ...]:
    """Return the state objects in which accelerate and the libraries built on it look up the process topology."""
    return trainer.accelerator.state, trainer.args.distributed_state


def deepspeed_rejection(trainer: Any) -> str:
    """Return the line that names what replaces a trainer's ZeRO stage, or "" if the trainer doesn't use DeepSpeed."""
    if not trainer.is_deepspeed_enabled:
        return ""
    stage = trainer.accelerator.state.deepspeed_plugin.hf_ds_config.get_value("zero_optimization.stage", 0)
    if __version__ < "5":
        arguments = 'fsdp="full_shard auto_wrap", set FSDP_VERSION=2 in the environment'
    elif stage in (1, 2):  # these keep the parameters unsharded between the forward and the backward pass
        arguments = 'fsdp=True and fsdp_config={"reshard_after_forward": False}'
    else:
        arguments = "fsdp=True"
    if stage:
        remedy = f"for ZeRO stage {stage}, replace deepspeed= with {arguments}, and launch with --ranks-per-group GPUS"
    else:
        remedy = "ZeRO stage 0 shards nothing, so remove deepspeed="
    return f"DeepSpeed isn't supported: {remedy}; see `outlast docs frameworks`"


class FsdpSharding:
    """Configures FSDP2 for a trainer's model.

    Raises:
        ConfigError: The trainer's arguments ask for another FSDP version.
    """

    def __init__(self, trainer: Any) -> None:
        self._states = accelerate_states(trainer)
        self._rank = trainer.args.process_index
        self._size = trainer.args.world_size
        state = trainer.accelerator.state
        if not trainer.is_fsdp_enabled:
            state.fsdp_plugin = FullyShardedDataParallelPlugin(
                **(getattr(trainer.args, "fsdp_plugin_args", None) or {})
            )
            if trainer.accelerator.mixed_precision != "no":
                state.fsdp_plugin.set_mixed_precision(trainer.accelerator.mixed_precision)
            trainer.is_fsdp_enabled = True
        plugin = state.fsdp_plugin
        if plugin.fsdp_version != 2:
            remedy = "FSDP_VERSION=2 in the environment" if __version__ < "5" else 'fsdp_config={"version": 2}'
            reject_undividable(f"fsdp is FSDP{plugin.fsdp_version}: expected FSDP2; set {remedy}")
        if isinstance(policy := plugin.mixed_precision_policy, MixedPrecisionPolicy):  # for exact accumulation
            plugin.mixed_precision_policy = dataclasses.replace(policy, reduce_dtype=torch.float32)
        if trainer.args.device.type == "cpu":
            plugin.cpu_offload = OffloadPolicy()  # the model is on the CPU already
        trainer.accelerator.prepare = self._preparing(trainer.accelerator.prepare)

    @classmethod
    def of(cls, trainer: Any) -> "FsdpSharding | None":
        """Return the sharding of a trainer, or None if it doesn't use FSDP."""
        return cls(trainer) if trainer.args.fsdp or trainer.is_fsdp_enabled else None

    def _preparing(self, prepare: Callable[..., Any]) -> Callable[..., Any]:
        def prepare_on_ranks(*objects: Any, **options: Any) -> Any:
            if not any(isinstance(obj, nn.Module) for obj in objects):
                return prepare(*objects, **options)
            with self.ranks(reads=True):
                return prepare(*objects, **options)

        return prepare_on_ranks

    @contextmanager
    def ranks(self, *, reads: bool = False) -> Iterator[None]:
        """Context manager in which accelerate sees this group's ranks. All ranks enter it together.

        Args:
            reads: Whether every group does the work, and so needs a process with index 0. Otherwise only the leader has
                index 0.
        """
        index = self._rank or (0 if reads else self._states[0].process_index)
        values = {"distributed_type": DistributedType.FSDP, "num_processes": self._size, "process_index": index}
        with ExitStack() as stack:
            for state, (name, value) in itertools.product(self._states, values.items()):
                stack.enter_context(assigned(state, name, value))
            yield
