"""The coordinator of a rehearsal: it injects the faults at fixed steps, and reports the state after each step."""

import math
import os
import resource
import signal
import time
from dataclasses import replace
from typing import Any

import torch

from outlast.core.checkpoint.state_dict import fast_digest
from outlast.core.engine.engine import Engine
from outlast.core.replication.coordinator import ReplicatedCoordinator
from outlast.core.replication.protocol import effects
from outlast.errors import EXIT_STOPPED
from outlast.programs.api.state.loop_state import CustomLoopState
from outlast.programs.state.fingerprint.initial_state import leaves
from outlast.programs.state.stateful_objects import display_name
from outlast.programs.state.tracking.snapshot import Change
from outlast.tools.rehearse.epochs import EpochShortener
from outlast.tools.rehearse.observations import Observer
from outlast.tools.rehearse.request import STATE, VICTIM, RehearsalRequest
from outlast.tools.replay.session import MIN_STALL_S
from outlast.utils.files.own_writes import own_writes

_NEVER = 2**31 - 1


class RehearsalCoordinator(ReplicatedCoordinator):
    """A `ReplicatedCoordinator` whose faults don't depend on timing, for any front end.

    Every step but the one with the kill waits for all groups, so the killed group heals however short the steps are.
    The only checkpoint is that of the stop, so it heals from a peer; only a lone group gets another to restart from.
    The code after the training loop never runs.
    """

    def __init__(self, engine: Engine, request: RehearsalRequest, observer: Observer) -> None:
        super().__init__(engine)
        self._request = request
        self._reported = -1
        self._exchange_s = 0.0
        self._observer = observer
        self._epochs = EpochShortener(engine, request)
        self._late_passes = 0
        is_alone = engine.config.fault_tolerance.groups == 1
        self._saved_step = request.kill_after + 1 if request.kill_after and is_alone else 0
        # A script's own store and load_step must not take effect.
        async_mode = "disabled" if self._saved_step else "async"
        allow_change = engine.config.checkpoint.allow_change
        checkpoint = type(engine.config.checkpoint)(
            async_mode=async_mode, stop_grace_s=MIN_STALL_S, allow_change=allow_change
        )
        engine.override_settings(replace(engine.config, checkpoint=checkpoint))

    def __enter__(self) -> ReplicatedCoordinator:
        engine = self.engine
        backward = torch.autograd.backward
        interval = 0 if self._request.kill_marker.exists() else self._saved_step
        engine.checkpoints.use_only_interval(interval or _NEVER)

        def count_backward(*args: Any, **kwargs: Any) -> None:  # after the all-reduce, every group runs it
            self._late_passes += bool(engine.plan and engine.plan.totals)
            backward(*args, **kwargs)

        if isinstance(engine.state, CustomLoopState) and engine.state.objects.front_end.has_fixed_loop:
            torch.autograd.backward = count_backward
        return super().__enter__()

    def __exit__(self, error: object, *rest: object) -> None:
        super().__exit__(error, *rest)
        if not error:  # the checkpoint is written, and the program's `finally` blocks may upload
            self.engine.events.emit("exit", code=EXIT_STOPPED, step=self.engine.step, reason="stopped as asked")
            os._exit(EXIT_STOPPED)

    def perform(self, effect: effects.Effect) -> Any:
        protocol = self.connection.protocol
        request = self._request
        if isinstance(effect, effects.PollStatus) and protocol.step != self._reported:
            if self._reported >= 0:  # the first poll precedes any step
                self._after_step(protocol.step)
            elif request.kill_marker.exists() and not request.kill_after:  # the resume, whose steps aren't timed
                self._observer.watch_clocks()
            self._reported = protocol.step
            has_kill = 0 < request.kill_after == protocol.step
            protocol.rules = replace(protocol.rules, min_groups=1 if has_kill else protocol.rules.num_groups)
        if isinstance(effect, effects.ServeState) and 0 < request.kill_after <= protocol.step and not self._saved_step:
            self._kill_once()
        began_at = time.perf_counter()
        result = super().perform(effect)
        self._exchange_s += time.perf_counter() - began_at
        return result

    def _kill_once(self) -> None:
        """Kill the victim's first process, now that its peers count on its share of the step."""
        marker = self._request.kill_marker
        if self.engine.config.fault_tolerance.replica_id == VICTIM and self.ranks.rank == 0 and not marker.exists():
            with own_writes():  # a restart undoes the program's files
                marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def _after_step(self, step: int) -> None:
        engine = self.engine
        request = self._request
        began_at = time.perf_counter()
        if 0 < self._saved_step < step:
            self._kill_once()
        is_last = not request.stop_after and (step >= request.last_step or self.connection.replica.at_end)
        with self.heartbeat.phase(MIN_STALL_S):
            fields = self._describe_state() | self._describe_costs()
            engine.events.emit(STATE, step=step, is_last=is_last, seconds=time.perf_counter() - began_at, **fields)
            if is_last:  # a peer may still need this group for the same step
                time.sleep(MIN_STALL_S)
                os._exit(EXIT_STOPPED)
        if 0 < request.stop_after <= step and not engine.stop.requested:
            signal.raise_signal(signal.SIGTERM)
            engine.stop.request()  # outside the main thread, the signal takes effect later

    def _describe_state(self) -> dict[str, Any]:
        """Return a hash of the group's tensors, a short one of each, and the same for the program's other values."""
        engine = self.engine
        state = self.engine.state
        tensors = dict[str, str]()
        digest = fast_digest(engine.replicated_tensors(), self.ranks, tensors)
        by_rank = self.ranks.all(tensors)
        plan = engine.plan
        tensors = {name: "".join(each.get(name, "") for each in by_rank) for ranks in by_rank for name in ranks}
        variables = dict[str, str]()
        weights = list[str]()
        saved = ["model", "optimizer", "position in the data"]
        if isinstance(state, CustomLoopState):
            program = state.tracker.program
            named = state.objects.named
            changes = [] if state.tracker.loaded else program.changes()
            records = program.write(changes)
            shapes = {p.shape for p in state.objects.parameters().values() if p.ndim}
            weights = [c.name for c in changes if _holds_weights(c, shapes) and not program.is_per_group(c.name)]
            records = [r for r in records if not (r.problem or r.is_optional or r.name in program.clocks.names)]
            variables = {record.name: record.digest() for record in records}
            own = [key for key, each in named.items() if not type(each).__module__.startswith("outlast.")]
            saved = ["model", *map(display_name, own), "position in the data"]
        values = plan.describe_update() if plan and plan.number == engine.step else {}
        fields = {"digest": digest, "parts": tensors | values, "variables": variables, "saved": saved}
        epochs = {"epoch": self._epochs.epoch, "epoch_batches": self._epochs.batches, "samples": self._epochs.samples}
        if outer := getattr(engine.sync, "outer", None):
            fields["parameters"] = fast_digest({name: outer.weights[name] for name in outer.method_state}, self.ranks)
        return fields | epochs | {"weights": weights, "is_leader": self.is_leader}

    def _describe_costs(self) -> dict[str, Any]:
        """Return the measurements since the last step that other events lack."""
        engine = self.engine
        device = self.ranks.device
        groups = self.connection.protocol.rules.num_groups
        exchange_s, self._exchange_s = self._exchange_s, 0.0
        count = engine.workload.spec.microbatches
        is_shared = engine.sync.is_synchronous  # otherwise each group computes steps of its own
        parts = engine.shares.max_groups if is_shared else count
        shares = [math.ceil(parts / max(n, 1)) * count // parts if is_shared else count for n in (groups, groups - 1)]
        usual, without_one = (len(engine.rank_tasks(range(share))) for share in shares)
        late_passes, self._late_passes = self._late_passes, 0
        return {
            "exchange_s": exchange_s,
            "repeated_passes": late_passes,
            "sent_bytes": self.connection.collectives.take_traffic()[0] if is_shared else 0,
            "host_bytes": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024,
            "gpu_bytes": torch.cuda.max_memory_allocated(device) if device.type == "cuda" else None,
            "rank_share": usual / shares[0],  # a script's ranks compute microbatches side by side
            "throughput_without_one": usual / without_one if is_shared and groups > 1 else 1 - 1 / groups,
        }


def _holds_weights(change: Change, shapes: set[torch.Size]) -> bool:
    """Return whether a change is to a model, an optimizer's state, or a tensor with a parameter's shape."""
    parts = [*(leaf for _, leaf in leaves(change.value, "")), change.entry.value]
    tensors = [part for part in parts if issubclass(type(part), torch.Tensor) and not part.is_nested]
    is_owned = any(issubclass(type(owner.value), torch.optim.Optimizer) for owner in change.entry.owners)
    is_weight = any(is_owned or isinstance(t, torch.nn.Parameter) or t.shape in shapes for t in tensors)
    return is_weight or issubclass(type(change.value), torch.nn.Module)
