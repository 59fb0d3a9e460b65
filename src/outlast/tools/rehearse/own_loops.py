"""A rank's part in rehearsing a script that has its own loops; see `own_loop_runs.py` for the launches.

Each backward pass leaves a *mark*: a hash of its loss and of the weights that it reaches. The plain script's marks are
numbered by step. A process with faults looks its own up among those, which tells it how far the run has come.
"""

import itertools
import json
import os
import signal
import time
import uuid
from collections.abc import Iterator, Sequence, Sized
from contextlib import ExitStack
from dataclasses import replace
from typing import Any, NoReturn

import torch
import xxhash
from torch import Tensor
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import BatchSampler

from outlast.config import Settings
from outlast.config.context.launch_context import launch_context
from outlast.config.context.loop_plan import LoopPlan
from outlast.config.settings import with_values
from outlast.config.sources.precedence import Origin
from outlast.core.checkpoint.state_dict import fast_digest
from outlast.core.events import EventLog
from outlast.core.parallel import Ranks
from outlast.core.parallel.devices import use_script_device
from outlast.core.parallel.shards import local
from outlast.errors import EXIT_REFUSED, EXIT_STOPPED
from outlast.launch.rank.main import read_plan
from outlast.programs.loops.verification import NUM_VERIFIED_STEPS
from outlast.programs.trackers.tensorboard_files import order_event_files
from outlast.tools.rehearse.request import MARK, STATE, VICTIM, RehearsalRequest
from outlast.tools.replay.session import MIN_STALL_S
from outlast.utils.files import writer_hooks
from outlast.utils.files.own_writes import own_writes
from outlast.utils.patching import replaced
from outlast.utils.processes.rank_env import RankEnv
from outlast.utils.processes.shutdown import flush_files

DELAY_S = 1.0
"""The delay of a slow run's first step, so that even a duration in whole seconds differs. Later steps get less."""
_patches = ExitStack()
"""Holds what stays replaced for the life of the process."""


def rehearse_own_loops(request: RehearsalRequest, values: dict[str, Any]) -> dict[str, Any]:
    """Install a rank's hooks, and return its plan."""
    plan = read_plan(values)
    StepMarker(request if request.has_own_loops else replace(request, last_step=1)).install()
    if plan.options.own_resume:
        order_event_files()  # which lets the last step flush them
        _select_kernels_when_training(plan.config)
        if request.spawned_ranks:  # the script's real children would leave no marks
            plan = replace(plan, loops=LoopPlan(spawned_ranks=request.spawned_ranks))
    settings = {"checkpoint.interval": max(1, request.last_step // 4), "checkpoint.async_mode": "disabled"}
    origins = {**plan.origins, **dict.fromkeys(settings, Origin.FLAG)}
    return replace(plan, config=with_values(plan.config, settings), origins=origins).to_dict()


class StepMarker:
    """Emits a rank's marks, shortens its epochs, causes the faults, and ends the process after the last step.

    Args:
        request: The rehearsal's request.
    """

    def __init__(self, request: RehearsalRequest) -> None:
        self._request = request
        self._rank = RankEnv.from_env().rank
        self._events = EventLog(request.run_dir, f"rehearsal.{uuid.uuid4().hex[:8]}", group=VICTIM, rank=self._rank)
        self._expected: dict[str, int] | None = None
        """The step of each of the plain script's marks, in a run with faults."""
        if request.marks_file.exists():
            self._expected = json.loads(request.marks_file.read_text())[self._rank]
        self._step = 0
        self._weights = ""
        self._has_optimizer = self._has_stepped = self._has_begun_epoch = self._has_shortened = False
        self._is_in_backward = self._is_stopping = False
        self._num_unexpected = 0

    def install(self) -> None:
        """Observe the script. PyTorch has no hook for the start of a backward pass or of an epoch."""
        backward = torch.autograd.backward
        sample_batches = BatchSampler.__iter__

        def mark_and_backward(tensors: Any, *args: Any, **kwargs: Any) -> None:
            if self._is_in_backward or launch_context.is_muted:  # a recomputation, or code whose effects are discarded
                return backward(tensors, *args, **kwargs)
            self._mark([tensors] if isinstance(tensors, Tensor) else [t for t in tensors if isinstance(t, Tensor)])
            self._is_in_backward = True
            try:
                return backward(tensors, *args, **kwargs)
            finally:
                self._is_in_backward = False

        def sample_fewer_batches(sampler: BatchSampler) -> Iterator[list[int]]:
            self._has_begun_epoch = True
            limit = self._request.epoch_batches
            if not (limit and isinstance(sampler.sampler, Sized) and limit < len(sampler)):
                return sample_batches(sampler)
            self._has_shortened = True
            return itertools.islice(sample_batches(sampler), limit)

        _patches.enter_context(replaced(torch.autograd, "backward", mark_and_backward))
        _patches.enter_context(replaced(BatchSampler, "__iter__", sample_fewer_batches))
        register_optimizer_step_post_hook(self._after_optimizer_step)

    def _after_optimizer_step(self, *_: object) -> None:
        self._has_optimizer = self._has_stepped = True

    def _mark(self, losses: Sequence[Tensor]) -> None:
        weights = _hash([*_leaves_of(losses)])
        mark = weights + _hash(losses)
        is_new_step = self._has_stepped if self._has_optimizer else weights != self._weights
        self._weights = weights
        self._has_stepped = False
        if self._expected is None:
            self._step += is_new_step
        else:
            self._step = self._expected.get(mark, 0)
        self._events.emit(
            MARK, step=self._step, mark=mark, begins_epoch=self._has_begun_epoch, is_shortened=self._has_shortened
        )
        self._has_begun_epoch = False

        if self._step > self._request.last_step:  # this mark has the last step's weights
            self._end()
        if self._expected is None:
            if self._request.is_slow and is_new_step:
                time.sleep(DELAY_S / self._step)
        elif not self._step:
            self._on_unexpected_mark(self._expected)
        elif self._rank == 0:
            self._cause_fault()

    def _on_unexpected_mark(self, expected: dict[str, int]) -> None:
        """Exit once the check of the resume has had its chance to start the script again."""
        self._num_unexpected += 1
        if self._num_unexpected > (NUM_VERIFIED_STEPS + 2) * len(expected) / self._request.last_step:
            os._exit(EXIT_REFUSED)

    def _cause_fault(self) -> None:
        request = self._request
        if 0 < request.kill_after < self._step and not request.kill_marker.exists():
            with own_writes():  # a restart undoes the program's files
                request.kill_marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        elif 0 < request.stop_after <= self._step and not self._is_stopping:
            self._is_stopping = True
            signal.raise_signal(signal.SIGTERM)

    def _end(self) -> NoReturn:
        """Complete the script's files, and wait until the launch is ended."""
        for hook in writer_hooks.flush_hooks:
            hook()
        flush_files()
        self._events.emit(STATE, step=0, is_last=True)
        time.sleep(MIN_STALL_S)
        os._exit(EXIT_STOPPED)


def _leaves_of(losses: Sequence[Tensor]) -> Iterator[Tensor]:
    """Yield the tensors that a backward pass will give gradients, except for those that FSDP has freed."""
    nodes: list[Any] = [loss.grad_fn for loss in losses if loss.grad_fn]
    seen = {*nodes}
    for node in nodes:
        leaf = getattr(node, "variable", None)
        if leaf is not None and leaf.layout is torch.strided and local(leaf).untyped_storage().nbytes():
            yield leaf
        for child, _ in node.next_functions:
            if child is not None and child not in seen:
                seen.add(child)
                nodes.append(child)


def _hash(tensors: Sequence[Tensor]) -> str:
    # FSDP can't free a tensor whose own memory has been hashed.
    hashes = [fast_digest({"": each.detach().clone()}, Ranks()) for each in tensors]
    return xxhash.xxh3_128_hexdigest("".join(hashes).encode())


def _select_kernels_when_training(config: Settings) -> None:
    """Give a plain script the kernels of a launched one, from its first forward pass with gradients."""
    training = config.training

    def select(module: torch.nn.Module, _: Sequence[Any]) -> None:
        if torch.is_grad_enabled():
            hook.remove()
            device = torch.device("cuda" if torch.cuda.is_initialized() else "cpu")
            _patches.push(use_script_device(device, training.deterministic, training.require_deterministic, [module]))

    hook = register_module_forward_pre_hook(select)
