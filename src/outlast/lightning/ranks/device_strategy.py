"""Lightning's DDP strategy on the ranks of a replica group. Uses private names of Lightning.

A *device* is one rank of the DDP job that the script describes. It has its share of each epoch's samples, but no
process of its own: its batches are microbatches, which any rank of any group may compute. Every process runs
Lightning's loop as device 0, and evaluates on the entire validation set.
"""

import functools
import math
import os
import threading
from abc import ABC
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from importlib import import_module
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from outlast.core.parallel import Ranks
from outlast.errors import ConfigError, UserError, exit_on_user_error
from outlast.frameworks.mixins import mix_in
from outlast.frameworks.rejection import reject_undividable
from outlast.lightning.data.loader_sources import unsharded
from outlast.lightning.internals import Mixin
from outlast.lightning.logs.leader import StrategyMixin
from outlast.programs.api.checks.collectives import COLLECTIVES
from outlast.programs.api.checks.rank_agreement import broadcast_weights
from outlast.programs.state.value_encoding import UnsupportedValue, decode, encode
from outlast.utils.patching import replaced
from outlast.utils.processes.rank_env import RankEnv


class DeviceStrategy(ABC, Mixin):
    """A mixin for `DDPStrategy`, which starts no processes and leaves the gradient all-reduce to outlast."""

    rank_env: RankEnv
    device: torch.device
    """This process's accelerator."""
    device_index: int | None = None
    """The device whose batch is being loaded or computed, or None between batches."""
    allows_collectives = False
    """Whether a batch may call collectives, because `RankStrategy` emulates them."""
    _loader_stage = "train"

    @property
    def root_device(self) -> torch.device:
        """This process's accelerator."""
        return self.device

    @property
    def num_devices(self) -> int:
        """The number of devices on all nodes."""
        return self.num_nodes * self.num_processes

    world_size = num_devices

    @property
    def global_rank(self) -> int:
        """The device whose batch is being computed, or else this process's rank in its group."""
        return self.rank_env.rank if self.device_index is None else self.device_index

    @property
    def local_rank(self) -> int:
        """The global rank within its node."""
        return self.global_rank % self.num_processes

    @property
    def node_rank(self) -> int:
        """The node of the global rank."""
        return self.global_rank // self.num_processes

    @functools.cached_property
    def seed(self) -> int:
        """The value that rank 0 passed to `seed_everything`. All ranks read it together the first time."""
        return self._ranks.first(int(os.environ.get("PL_GLOBAL_SEED", 0)))

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        """The arguments of the sampler that Lightning injects into the loader that it is preparing."""
        shares = {"train": (self.num_devices, 0), "predict": (self.rank_env.size, self.rank_env.rank)}
        replicas, rank = shares.get(self._loader_stage, (1, 0))
        return {"num_replicas": replicas, "rank": rank, "seed": self.seed}

    @property
    def _ranks(self) -> Ranks:
        with exit_on_user_error():
            return _connect(self.rank_env, self.device, self._timeout.total_seconds())

    def as_device(self, index: int) -> AbstractContextManager[None]:
        """Return a context manager in which this process loads and computes the batches of one device."""
        return replaced(self, "device_index", index)

    # Setup -------------------------------------------------------------------------------------------

    def setup_distributed(self) -> None:
        """Reset the seed as DDP does, and connect the ranks of the group."""
        if self.num_devices == 1:  # the script may expect a process group
            super().setup_distributed()
            return
        import_module(self._base("DDPStrategy").__module__).reset_seed()
        if self.rank_env.size > 1:
            disable_metric_sync()
        _ = self.seed
        trainer = self.lightning_module.trainer
        if not isinstance(trainer._data_connector, _DataConnector):
            self._adapt(trainer)

    def _adapt(self, trainer: Any) -> None:
        mix_in(trainer._data_connector, _DataConnector)
        mix_in(trainer._signal_connector, _SignalConnector)
        # These count one device's batches, and each process evaluates those of all devices.
        for name in ("limit_val_batches", "limit_test_batches"):
            if isinstance(limit := getattr(trainer, name), int):
                setattr(trainer, name, limit * self.num_devices)

    def setup(self, trainer: Any) -> None:
        """Set up the module without wrapping it in `DistributedDataParallel`, and give it rank 0's weights."""
        module = trainer.lightning_module
        is_fitting = trainer.state.fn == "fit"
        if is_fitting and self.num_devices > 1:
            self._check_fitting(module)
        self._base("Strategy").setup(self, trainer)
        if self.rank_env.size > 1 and is_fitting:
            broadcast_weights([module], self._ranks)

    @exit_on_user_error()
    def _check_fitting(self, module: nn.Module) -> None:
        if not isinstance(self, StrategyMixin):
            raise ConfigError(
                f"a trainer with {self.num_devices} devices is fitted without outlast, which provides its ranks: "
                "expected survive(trainer).fit; or set devices=1"
            )
        layers = nn.modules.batchnorm._BatchNorm if self._layer_sync else nn.SyncBatchNorm
        if not self.allows_collectives and any(isinstance(m, layers) for m in module.modules()):
            reject_undividable(
                f"synchronized BatchNorm on {self.num_devices} devices: expected batches that can be computed one "
                "at a time; set sync_batchnorm=False and use BatchNorm, which normalizes each device's batch"
            )

    def _setup_model(self, model: nn.Module) -> nn.Module:
        return model

    def teardown(self) -> None:
        """Release the accelerator, but keep `WORLD_SIZE`, which Lightning's cluster environment would unset."""
        self._base("Strategy").teardown(self)

    def _base(self, name: str) -> Any:
        return next(kind for kind in reversed(type(self).__mro__) if kind.__name__ == name)

    # Collectives -------------------------------------------------------------------------------------

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Compute one device's batch, which must not communicate with the other devices."""
        with ExitStack() as stack:
            stack.enter_context(self.as_device(self.device_index or 0))
            for name in (*COLLECTIVES, "barrier") if self.num_devices > 1 and not self.allows_collectives else ():
                guarded = _rejecting(f"torch.distributed.{name}", getattr(dist, name))
                stack.enter_context(replaced(dist, name, guarded))
            return super().training_step(*args, **kwargs)

    def barrier(self, *_: Any, **__: Any) -> None:
        """Wait for the other ranks of the group, except while a batch is computed."""
        if self.device_index is None:
            self._ranks.any(False)

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Return the value that a rank of this group passes."""
        self._check_between_batches("strategy.broadcast")
        if self.rank_env.size == 1:
            return obj
        try:
            own = encode(obj, max_inline_elements=math.inf) if self.rank_env.rank == src else None
        except UnsupportedValue as e:  # all ranks raise the error
            own = str(e)
        sent: Any = self._ranks.all(own)[src]
        if isinstance(sent, str):
            raise UserError(f"strategy.broadcast was given a {sent}: expected plain values, arrays or tensors")
        return obj if self.rank_env.rank == src else decode(sent)

    def all_gather(self, tensor: Tensor, *_: Any, **__: Any) -> Tensor:
        """Add the dimension of the ranks, with size 1: this process has evaluated all samples."""
        self._check_between_batches("all_gather")
        return tensor.unsqueeze(0)

    def reduce(self, tensor: Any, *_: Any, **__: Any) -> Any:
        """Return the value unchanged: this process has evaluated all samples, and merges the devices' logs itself."""
        if self.device_index:  # only device 0 executes `self.log`, so the script is the caller
            raise _collective_error("strategy.reduce")
        return tensor

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        """Return the decision unchanged, since all processes have the same metrics."""
        return decision

    def _check_between_batches(self, name: str) -> None:
        if self.device_index is not None and self.num_devices > 1 and not self.allows_collectives:
            raise _collective_error(name)


class _DataConnector(Mixin):
    """A mixin for the data connector of a trainer with several devices."""

    def _prepare_dataloader(self, loader: Any, shuffle: bool, mode: Any) -> Any:
        """Let Lightning inject its sampler, and undo a script's own sharding of a validation or test loader."""
        with replaced(self.trainer.strategy, "_loader_stage", mode.value):
            whole = loader if mode.value in ("train", "predict") else unsharded(loader)
            return super()._prepare_dataloader(loader, shuffle=shuffle, mode=mode) if whole is loader else whole


class _SignalConnector(Mixin):
    """A mixin for the signal connector of a trainer with several devices."""

    def _sigterm_notifier_fn(self, *_: Any) -> None:
        """Note the signal without Lightning's collective, because outlast decides when the ranks stop."""
        self.received_sigterm = True


def disable_metric_sync() -> None:
    """Keep torchmetrics from combining the ranks' states, because every process updates a metric with all samples."""
    import_module("torchmetrics").Metric.sync = _do_nothing


def _do_nothing(*_: Any, **__: Any) -> None:
    pass


@functools.cache
def _connect(rank_env: RankEnv, device: torch.device, wait_s: float) -> Ranks:
    """Create the default process group, and return the ranks with a group of their own."""
    if device.type == "cuda":
        torch.cuda.set_device(device)
    return Ranks(rank_env, device, wait_s).apart()


def _collective_error(name: str) -> UserError:
    return UserError(
        f"training_step calls {name}, but the devices' batches are computed independently, possibly by different "
        "groups: use devices=1 with the combined batch size, or self.log(sync_dist=True) for a logged value"
    )


def _rejecting(name: str, collective: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a collective so that it fails in this thread. Other threads write checkpoints and serve peers."""
    thread = threading.current_thread()

    def call(*args: Any, **kwargs: Any) -> Any:
        if threading.current_thread() is thread:
            raise _collective_error(name)
        return collective(*args, **kwargs)

    return call
