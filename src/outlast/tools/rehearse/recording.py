"""Records the first optimizer steps of a script or its port, after giving both the same samples and random numbers."""

import gc
import itertools
import json
import os
import threading
from collections.abc import Callable, Iterator, Mapping
from functools import partial, wraps
from importlib import import_module
from typing import Any

import torch
import torch.distributed as dist
import xxhash
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler

from outlast.core.gradients.numerics.rng import RngState, generator_states, global_generators, seed_all
from outlast.core.parallel.shards import local
from outlast.errors import EXIT_STOPPED
from outlast.programs.api import step
from outlast.programs.api.state.workload import CustomLoop
from outlast.programs.data.batch_contents import hash_batch
from outlast.programs.data.batch_loading import isolated_rng
from outlast.programs.data.loader_workers import READER_THREAD_NAME
from outlast.programs.data.sample_orders import SampleOrders
from outlast.tools.rehearse.request import RehearsalRequest
from outlast.utils.import_hooks import when_imported
from outlast.utils.processes.rank_env import RankEnv
from outlast.utils.processes.signals import in_main_thread
from outlast.utils.stored_types import all_subclasses

_SAMPLED_ELEMENTS = 4096


def tie_randomness(epoch_samples: int) -> None:
    """Make a script and its port draw alike: loaders leave the global RNGs alone, and outlast doesn't seed them.

    Args:
        epoch_samples: The number of samples to which every loader is shortened, if it isn't 0.
    """
    fetcher_class = import_module("torch.utils.data._utils.fetch")._MapDatasetFetcher  # only `--original` depends on it
    fetch = fetcher_class.fetch
    states = dict[tuple[int, ...], RngState]()

    def seeded(key: object, function: Callable[..., Any], *args: Any) -> Any:
        if _in_reader_thread():  # where seeding would race with the script
            return function(*args)
        with isolated_rng():
            seed_all(xxhash.xxh32_intdigest(repr(key).encode()))
            return function(*args)

    def limit(sampler: BatchSampler) -> int:
        samples = epoch_samples // getattr(sampler.sampler, "num_replicas", 1)
        return max(1, samples // sampler.batch_size) if epoch_samples else 2**62

    def shard(sampler: Any) -> Iterator[int]:
        order = RandomSampler(sampler.dataset) if sampler.shuffle else range(len(sampler.dataset))
        return itertools.islice(order, sampler.rank, None, sampler.num_replicas)

    def batches(iterate: Callable[..., Any], sampler: Any) -> Iterator[list[int]]:
        if not _batches_a_sampler(sampler):
            return iterate(sampler)
        if isinstance(generator := getattr(sampler.sampler, "generator", None), torch.Generator):
            generator.manual_seed(0)
        order = seeded(0, iterate, sampler)
        return itertools.takewhile(bool, (seeded(i, next, order, None) for i in range(limit(sampler))))

    def shortened_length(length: Callable[..., int], sampler: Any) -> int:
        return min(length(sampler), limit(sampler)) if _batches_a_sampler(sampler) else length(sampler)

    def rewind(_: CustomLoop, *section: int) -> None:
        if min(section) >= 0:  # a microbatch, which may be computed again
            states.setdefault(section, RngState()).restore()

    _wrap_in_subclasses(BatchSampler, {"__iter__": batches, "__len__": shortened_length})
    _wrap_in_subclasses(DataLoader, {"__iter__": partial(seeded, 0)})
    for owner, name, function in (
        (DistributedSampler, "__iter__", shard),
        (fetcher_class, "fetch", lambda fetcher, indices: seeded(indices, fetch, fetcher, indices)),
        (SampleOrders, "_builtin_order", SampleOrders._sampled_order),
        (CustomLoop, "seed", rewind),
    ):
        setattr(owner, name, function)
    when_imported("outlast.lightning.hooks", lambda module: setattr(module, "seed_all", lambda _: None))


def _in_reader_thread() -> bool:
    """Return whether the caller is a thread in which outlast iterates over a loader of its own."""
    is_reader = threading.current_thread().name == READER_THREAD_NAME
    return is_reader and not in_main_thread()  # in its forked worker, it is the main thread


def _batches_a_sampler(sampler: BatchSampler) -> bool:
    """Return whether a batch sampler has PyTorch's attributes. Accelerate's, for one, wraps another batch sampler."""
    return hasattr(sampler, "sampler") and isinstance(getattr(sampler, "batch_size", None), int)


def _wrap_in_subclasses(base: Any, wrappers: Mapping[str, Callable[..., Any]]) -> None:
    """Wrap methods in a class, and in each present or future subclass that overrides them, as torchdata's do.

    Each wrapper is called with the original method and the instance.
    """

    def wrapped(wrapper: Callable[..., Any], method: Callable[..., Any]) -> Callable[..., Any]:
        return wraps(method)(lambda instance: wrapper(method, instance))

    def wrap_methods(cls: type) -> None:
        for name in wrappers.keys() & vars(cls).keys():
            setattr(cls, name, wrapped(wrappers[name], vars(cls)[name]))

    def init_subclass(cls: type, **kwargs: Any) -> None:
        super(base, cls).__init_subclass__(**kwargs)
        wrap_methods(cls)

    for cls in {base, *all_subclasses(base)}:
        wrap_methods(cls)
    base.__init_subclass__ = classmethod(init_subclass)


def disable_dropout() -> None:
    """Turn dropout off, because DDP's ranks and one group that computes all their batches can't draw the same masks."""
    attention = functional.scaled_dot_product_attention

    def attend(query: Tensor, key: Tensor, value: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        if len(args) > 1:
            return attention(query, key, value, args[0], 0.0, *args[2:], **kwargs)
        return attention(query, key, value, *args, **kwargs | {"dropout_p": 0.0})

    for name, function in (("dropout", lambda values, *_, **__: values), ("scaled_dot_product_attention", attend)):
        setattr(functional, name, function)


class StepRecorder:
    """Writes a sample of the gradients and weights at each optimizer step, and ends the process after the last."""

    def __init__(self, request: RehearsalRequest) -> None:
        self._request = request
        self._count = 0
        self._names = dict[int, str]()
        self._first_layer: nn.Module | None = None
        self._ddp_ranks = 1
        self._inputs = set[int]()
        self._norms = dict[str, float]()
        self._before = dict[str, Tensor]()
        for module, name in (nn.utils, "clip_grad_norm_"), (nn.utils, "get_total_norm"), (step, "norm_by_rows"):
            setattr(module, name, partial(self._note_norm, getattr(module, name)))
        torch.compiler.set_stance("force_eager")
        nn.modules.module.register_module_forward_pre_hook(self._before_forward)
        register_optimizer_step_pre_hook(self._before_step)
        register_optimizer_step_post_hook(self._after_step)

    def _note_norm(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call a function that returns the gradient's norm, and note that, because clipping hides the loss's scale."""
        self._norms["the gradient's norm before clipping"] = float(norm := function(*args, **kwargs))
        return norm

    def _before_forward(self, module: nn.Module, args: tuple[Any, ...]) -> None:
        """Hash each sample that the step's first layer gets, whatever batch it is in and however often."""
        if isinstance(module, DistributedDataParallel):
            self._ddp_ranks = dist.get_world_size(module.process_group)
            return
        if self._first_layer is None:
            self._names = {id(p): name for name, p in module.named_parameters()} | self._names
        if torch.is_grad_enabled() and args and isinstance(args[0], Tensor) and self._first_layer in (None, module):
            self._first_layer = module
            self._inputs.update(map(hash_batch, torch.atleast_1d(args[0].detach())))

    def _before_step(self, optimizer: Optimizer, *_: object) -> None:
        self._before = {f"before/{i}": _sample(p) for i, p in enumerate(_trained(optimizer))}

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        """Write the step's file. Only now has a closure, such as Lightning's, computed the gradient."""
        tensors = dict(self._before)
        parameters = _trained(optimizer)
        for i, p in enumerate(parameters):
            tensors[f"weight/{i}"] = weight = _sample(p)
            tensors[f"gradient/{i}"] = torch.zeros_like(weight) if p.grad is None else _sample(p.grad)
        schedulers = (each for each in gc.get_objects() if issubclass(type(each), LRScheduler))
        positions = [each.last_epoch for each in schedulers if getattr(each, "optimizer", None) is optimizer]
        settings = {"the scheduler's last_epoch": max(positions)} if positions else {}
        for i, group in enumerate(optimizer.param_groups):
            settings |= {f"param_groups[{i}]['{key}']": v for key, v in group.items() if type(v) in (int, float)}
        if self._ddp_ranks > 1:
            inputs: list[Any] = [None] * dist.get_world_size()
            dist.all_gather_object(inputs, self._inputs)
            self._inputs = set[int]().union(*inputs)
        ties = {
            "their initial weights": self._count or hash_batch(self._before),
            "the step's samples": hash_batch(self._inputs),
            "their random draws": hash_batch(generator_states(global_generators())),
        }
        names = [self._names.get(id(p), f"parameter {i}") for i, p in enumerate(parameters)]
        epsilon = max((torch.finfo(p.dtype).eps for p in parameters), default=0.0)
        values = {"settings": settings, "norms": self._norms, "ties": ties, "names": names, "epsilon": epsilon}
        self._count += 1
        self._inputs = set()
        self._first_layer = None
        self._norms = {}
        if RankEnv.from_env().rank == 0:
            text = json.dumps(values | {"ddp_ranks": self._ddp_ranks})
            save_file(tensors, self._request.record_file(self._count), {"values": text})
        if self._count == self._request.last_step:
            try:
                if dist.is_initialized():
                    dist.barrier()  # the first exit ends all ranks
            finally:
                os._exit(EXIT_STOPPED)


def _trained(optimizer: Optimizer) -> list[Tensor]:
    return [p for group in optimizer.param_groups for p in group["params"] if p.requires_grad]


def _sample(tensor: Tensor) -> Tensor:
    elements = local(tensor.detach()).to_dense().real.flatten()
    return elements[:: len(elements) // _SAMPLED_ELEMENTS | 1].to("cpu", torch.float32, copy=True)
