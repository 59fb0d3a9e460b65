"""The outer weights Θ, which are identical on all groups, and their relation to this group's inner weights θ."""

import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from itertools import pairwise
from typing import Any

import torch
import xxhash
from torch import Tensor, nn

from outlast.config import METHODS, FaultToleranceSettings, Settings
from outlast.config.class_loader import load_class
from outlast.errors import ConfigError, UserError
from outlast.gradients.numerics.tensor_hash import byte_chunks
from outlast.parallel import Ranks
from outlast.parallel.full_tensors import distribute_
from outlast.parallel.shards import blocks, from_local_like, full_tensor, local, reshard
from outlast.replication.protocol.leases import LeaseTable
from outlast.semisync.codec import CODECS, Segments
from outlast.semisync.diloco import DiLoCo
from outlast.semisync.fragments import split_into_fragments
from outlast.semisync.method import Method
from outlast.semisync.outer_schedule import FORMER_DEFAULT, OuterSchedule, automatic_schedule, is_known_poor
from outlast.semisync.sparseloco import FEW_ROUNDS, SparseLoCo
from outlast.state.checkpoint.state_dict import group_digest


def _fragments(model: nn.Module, names: list[str], settings: FaultToleranceSettings, ranks: Ranks) -> list[list[str]]:
    """Return this rank's weights in each fragment. With pipeline stages, the fragments divide the whole model."""
    keyed = [block for m in model.modules() if isinstance(m, nn.ModuleDict) for block in m.children()]
    block_ids = {id(block) for block in blocks(model) or keyed}
    block_names = [name for name, module in model.named_modules() if id(module) in block_ids]
    if not ranks.layout:
        return split_into_fragments(names, block_names, settings)

    def in_model(name: str) -> str:
        return name.partition(".")[2] if isinstance(model, nn.ModuleList) else name  # a list of this rank's stages

    stages = ranks.by_stage([[*map(in_model, names)], [*map(in_model, block_names)]])
    all_names, all_blocks = ([*dict.fromkeys(name for stage in stages for name in stage[i])] for i in range(2))
    fragments = map(set, split_into_fragments(all_names, all_blocks, settings))
    return [[name for name in names if in_model(name) in fragment] for fragment in fragments]


def _max_norm(tensors: Iterable[Tensor]) -> float:
    """Return the largest magnitude in some tensors without copying them, or infinity if one isn't finite."""
    extremes = [extreme for t in tensors if t.numel() for extreme in t.aminmax()]
    return float(torch.stack(extremes).abs().max().nan_to_num(math.inf, math.inf)) if extremes else 0.0


class OuterState:
    """Holds this rank's shards of the outer weights, which all groups share, and of the outer optimizer's state.

    The model itself holds this group's *inner* weights. Outer updates are applied to one *fragment*, a subset of the
    weights, at a time.

    It covers the trainable parameters and the persistent buffers.

    Args:
        model: The parallelized and initialized model.
        config: The run's settings.
        ranks: This replica group's ranks.
        parameters: A script's trained parameters, by their names in the state. Those outside the model are added to
            the last fragment.
        statistics: The running statistics of the modules that have such parameters, likewise.

    Raises:
        ConfigError: The model can't be split into the configured fragments, or `outer_device` is unsupported.
    """

    def __init__(
        self,
        model: nn.Module,
        config: Settings,
        ranks: Ranks,
        parameters: Mapping[str, Tensor],
        statistics: Mapping[str, Tensor],
    ) -> None:
        settings = config.fault_tolerance
        self._ranks, self.device = ranks, ranks.device
        self.alpha = settings.fragment_update_alpha
        trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
        persistent = model.state_dict().keys()
        self._model_tensors = trained | {name: b for name, b in model.named_buffers() if name in persistent}
        self.fragments = _fragments(model, list(self._model_tensors), settings, ranks)
        external = {name: t for name, t in {**parameters, **statistics}.items() if not name.startswith("model.")}
        self._external_names = set(external)
        """Names of the parameters and buffers outside the model. They get no "model." prefix in the state."""
        self._model_tensors |= external
        self.fragments[-1].extend(external)
        self.recent_norms: list[Sequence[float]] = [[] for _ in self.fragments]
        """The norms of each fragment's last updates, for `exclude_outliers`."""
        device = torch.device("cpu") if settings.outer_device == "cpu" else self.device
        if device != self.device and ranks.size > 1:
            raise ConfigError(
                f'fault_tolerance.outer_device = "cpu" is unsupported with {ranks.size} GPU ranks per group, because '
                'shards are checkpointed from the model\'s device; use "model"'
            )
        self._model = model
        self.inner_weights = {name: local(t.detach()) for name, t in self._model_tensors.items()}
        """θ: aliases of the model's local tensors."""
        self.weights = {name: t.to(device, torch.float32, copy=True) for name, t in self.inner_weights.items()}
        """Θ, in float32."""
        self.method = load_class("fault_tolerance.semi_sync_method", METHODS[settings.semi_sync_method], Method)(config)
        self._settings, self._rounds = settings, -(-config.total_steps // settings.sync_steps)
        is_automatic = type(self.method) is DiLoCo and config.outer_optimizer.lr is None
        self.schedule = automatic_schedule(self._rounds, settings.groups) if is_automatic else None
        """DiLoCo's setting if `outer_optimizer.lr` is unset. It is chosen once and stored with the run."""
        self.method_state = {
            name: {key: torch.zeros_like(t) for key in self.method.state}
            for name, t in self.weights.items()
            if name in (parameters if name in external else trained)
        }
        """The outer optimizer's state for each parameter."""
        self._gaps = self._separate_buffers()
        with_feedback = range(len(self.fragments) if settings.error_feedback or self.method.matrix_codec else 0)
        self.residuals = {i: torch.zeros(self.numel(i), device=self.device) for i in with_feedback}
        """The error buffers: what the codecs dropped of each fragment, to be added to its next pseudo-gradient.

        They belong to this group alone, and are neither checkpointed nor healed. Empty without error feedback.
        """

    def _is_sparse(self, name: str) -> bool:
        """Return whether a weight is sent with the method's `matrix_codec`."""
        return bool(self.method.matrix_codec) and name in self.method_state and self.inner_weights[name].dim() > 1

    def segments(self, fragment: int, is_gathered: bool) -> Segments:
        """Return the codecs of a flat fragment: of this rank's shards, or of the tensor that `gather` returns."""
        tensors, names = self._model_tensors if is_gathered else self.inner_weights, self.fragments[fragment]
        sparse = sum(tensors[name].numel() for name in names if self._is_sparse(name))
        dense = sum(self._gaps.get(name, 0) + tensors[name].numel() for name in names) - sparse
        segments = (sparse, self.method.matrix_codec), (dense, CODECS[self._settings.sent_as])
        return [(numel, codec) for numel, codec in segments if codec]

    def _separate_buffers(self) -> dict[str, int]:
        """Order each fragment as parameters, float buffers and integer buffers, if the codec scales whole blocks.

        A counter such as BatchNorm's grows by hundreds in a round, and would round the rest of its block to zero.
        Parameters that are sent sparsely come first.

        Returns:
            The number of zeros that precede the first tensor of each kind in the flat fragment, by that tensor's name.
        """
        block, gaps = CODECS[self._settings.sent_as].block, dict[str, int]()
        kinds = {n: 0 if n in self.method_state else 2 - t.is_floating_point() for n, t in self.inner_weights.items()}
        for names in self.fragments if block > 1 else ():
            names.sort(key=kinds.__getitem__)
            gaps |= {name: block for previous, name in pairwise(names) if kinds[previous] != kinds[name]}
        for names in self.fragments:
            names.sort(key=self._is_sparse, reverse=True)  # stable, and no parameter has a gap before it
        return gaps

    def check_trained(self, trained: Collection[str]) -> None:
        """Check that each named parameter is among those that semi-synchronous training averages across groups.

        Raises:
            UserError: One was unfrozen or added during the run.
        """
        if late := [name for name in trained if name.removeprefix("model.") not in self.method_state]:
            raise UserError(
                f"{late[0]} became trainable during the run, and semi-synchronous training averages only parameters "
                "that require a gradient when outlast.run is called: freeze it after that call, or train synchronously"
            )

    def _refresh_inner_weights(self) -> None:
        """Refresh the references to the model's weights, because a script may have replaced `p.data` or a buffer.

        Raises:
            UserError: A tensor has another shape now.
        """
        self._model_tensors |= {name: b for name, b in self._model.named_buffers() if name in self._model_tensors}
        for name, t in self._model_tensors.items():
            self.inner_weights[name] = local(t.detach())
            if self.inner_weights[name].shape != self.weights[name].shape:
                raise UserError(
                    f"{name} changed its shape to {[*t.shape]} during the run: expected {[*self.weights[name].shape]}, "
                    "because semi-synchronous training averages it; train synchronously"
                )

    def __str__(self) -> str:
        """Summarize the memory that the outer weights and optimizer need per rank, in addition to the model."""
        state_bytes = sum(t.nbytes for t in self.weights.values())
        state_bytes += sum(t.nbytes for state in self.method_state.values() for t in state.values())
        residual_bytes = 4 * sum(map(len, self.residuals.values()))
        exchange_bytes = 4 * max(map(self.numel, range(len(self.fragments))))
        where = " in host memory" if next(iter(self.weights.values())).device != self.device else ""
        feedback_note = f", error feedback {residual_bytes / 1e6:,.1f} MB" if residual_bytes else ""
        return (
            f"outer state {state_bytes / 1e6:,.1f} MB{where}{feedback_note}; "
            f"{exchange_bytes / 1e6:,.1f} MB more during an exchange"
        )

    def startup_lines(self) -> list[str]:
        """Return the lines to log once the run has started or resumed."""
        lines, settings = [f"semi-synchronous: {self}"], self._settings
        if type(self.method) is DiLoCo:
            lines += self._describe_setting(self.schedule or OuterSchedule(self.method.lr, self.method.momentum))
        if isinstance(self.method, SparseLoCo):
            lines += self._describe_sparse(self.method)
        if settings.discards_delayed_steps:
            lines.append(
                f"warning: fault_tolerance.fragment_sync_delay = {settings.fragment_sync_delay} with "
                f"fragment_update_alpha = 0 discards the updates of {settings.fragment_sync_delay} of every "
                f"{settings.sync_steps} inner steps, as torchft does; set fragment_update_alpha = 0.5 to mix them in"
            )
        return lines

    def _describe_setting(self, setting: OuterSchedule) -> Iterator[str]:
        """Yield a line that states DiLoCo's setting and its origin, and a warning if it is known to be poor."""
        rounds, groups = self._rounds, self._settings.groups
        automatic = automatic_schedule(rounds, groups)
        run = f"{rounds} round{'s' * (rounds != 1)} and {groups} group{'s' * (groups != 1)}"
        if self.schedule is None:
            origin, remedy = "as configured", "remove the [outer_optimizer] settings"
        else:
            origin = f"automatic for {run}" if setting == automatic else "stored with the run"
            remedy = "start a new run in another directory"
        yield f"outer optimizer: {setting} ({origin})"
        if is_known_poor(setting, rounds, groups):
            yield (
                f"warning: outer {setting} amplifies updates {setting.gain:.2g} times, which usually raises the "
                f"final loss with {run}; {remedy} to get the automatic setting: {automatic}"
            )

    def _describe_sparse(self, method: SparseLoCo) -> Iterator[str]:
        """Yield a line with SparseLoCo's settings and update size, and warnings if it suits the run poorly."""
        sizes = [[codec.num_bytes(n) for n, codec in self.segments(i, True)] for i in range(len(self.fragments))]
        sparse_bytes, dense_bytes = map(sum, zip(*sizes, strict=True))
        numel = sum(self._model_tensors[name].numel() for name in self.method_state)
        yield f"outer optimizer: {method}; {(sparse_bytes + dense_bytes) / max(numel, 1):.2g} bytes per parameter"
        if self._rounds <= FEW_ROUNDS:
            yield (
                f"warning: SparseLoCo sends {self._settings.density:.1%} of each matrix per round, so a run of only "
                f"{self._rounds} rounds usually ends with a higher loss; lower sync_steps, or use diloco"
            )
        if dense_bytes > max(sparse_bytes, 1e5):
            dense = (name for name in self._model_tensors if not self._is_sparse(name))
            largest = max(dense, key=lambda name: self._model_tensors[name].numel())
            yield (
                f"warning: vectors and buffers are sent in full, and take {dense_bytes / 1e6:,.1f} MB of each update; "
                f"the largest is {largest}. Register constant buffers with persistent=False"
            )

    def metadata(self) -> dict[str, Any]:
        """Return the outer optimizer's non-tensor state as JSON, for checkpoints and peers."""
        schedule = {"outer_schedule": asdict(self.schedule)} if self.schedule else {}
        return {"recent_norms": [*self.recent_norms], **schedule}

    def load_metadata(self, metadata: Mapping[str, Any]) -> None:
        """Restore what `metadata()` returned. An explicit `outer_optimizer.lr` takes precedence."""
        self.recent_norms = [*metadata.get("recent_norms", [[] for _ in self.fragments])]
        if self.schedule:
            stored = metadata.get("outer_schedule")
            self.schedule = OuterSchedule(**stored) if stored else FORMER_DEFAULT

    def numel(self, fragment: int) -> int:
        """Return how many elements this rank holds of a fragment (a subset of the weights that is synced together)."""
        return sum(self._gaps.get(name, 0) + self.inner_weights[name].numel() for name in self.fragments[fragment])

    def _allocate(self, fragment: int) -> Tensor:
        return (torch.zeros if self._gaps else torch.empty)(self.numel(fragment), device=self.device)

    def _views(self, fragment: int, flat: Tensor) -> Iterator[tuple[str, Tensor]]:
        """Yield the name of each weight in a fragment, with its view into the fragment's flat tensor."""
        end = 0
        for name in self.fragments[fragment]:
            start, inner = end + self._gaps.get(name, 0), self.inner_weights[name]
            end = start + inner.numel()
            yield name, flat[start:end].view(inner.shape)

    def pseudo_gradient(self, fragment: int) -> Tensor:
        """Return a fragment's outer weights minus the model's current weights, as a flat float32 tensor.

        The outer weights are first rounded to the model's dtypes. With error feedback, the previous exchange's
        compression error is added, after its decay.
        """
        self._refresh_inner_weights()
        flat = self._allocate(fragment)
        for name, part in self._views(fragment, flat):
            inner = self.inner_weights[name]
            torch.sub(self.weights[name].to(self.device).to(inner.dtype).float(), inner.float(), out=part)
        return flat.add_(self.residuals[fragment], alpha=self.method.error_decay) if self.residuals else flat

    def norms(self, fragment: int, flat: Tensor) -> tuple[float, float]:
        """Return the infinity norms of a pseudo-gradient and of the outer weights. All ranks must call this.

        Buffers count only if they aren't finite: they follow the data, and a counter would hide the parameters.
        """
        trained = {name: part for name, part in self._views(fragment, flat) if name in self.method_state}
        norm = _max_norm(trained.values()) if _max_norm([flat]) < math.inf else math.inf
        norms, outer = zip(*self._ranks.all([norm, _max_norm(self.weights[name] for name in trained)]), strict=True)
        return max(norms), max(outer)

    def keep_residual(self, fragment: int, residual: Tensor, round: int) -> None:
        """Store what this group's committed contribution left unsent, given the number of earlier rounds."""
        if round // len(self.fragments) >= self.method.warmup_rounds:
            self.residuals[fragment] = residual

    def gather(self, fragment: int, flat: Tensor) -> Tensor:
        """Gather a flat fragment's shards on rank 0; other ranks get an empty tensor. All ranks must call this."""
        parts = list[Tensor]()
        for name, part in self._views(fragment, flat):
            unsharded = full_tensor(from_local_like(part, self._model_tensors[name])).flatten()
            parts += [flat.new_zeros(self._gaps.get(name, 0)), unsharded] if self._ranks.rank == 0 else []
        return torch.cat(parts) if parts else flat.new_empty(0)

    def scatter(self, fragment: int, flat: Tensor | None) -> Tensor:
        """Return this rank's shards of a flat fragment that rank 0 holds. All ranks must call this."""
        out = self._allocate(fragment)
        offset = 0
        for name, part in self._views(fragment, out):
            sharded = from_local_like(part, self._model_tensors[name])
            offset += self._gaps.get(name, 0)
            value = None if flat is None else flat[offset : offset + sharded.numel()].view(sharded.shape)
            distribute_(sharded, value, self._ranks)
            offset += sharded.numel()
        return out

    def apply_update(self, fragment: int, mean: Tensor, round: int, work: LeaseTable) -> None:
        """Step the outer optimizer on a fragment with the groups' mean pseudo-gradient, and update the model.

        The model gets the new outer weights, mixed with a fraction `alpha` of its own. Buffers are simply averaged.

        Args:
            fragment: The index of the fragment.
            mean: The flat mean pseudo-gradient. It may be overwritten.
            round: The number of committed rounds before this one.
            work: The lease table before this round's commit.
        """
        if self._settings.discards_delayed_steps and not work.left and work.closed == len(self.fragments) - 1:
            return  # this closing round would send the discarded steps, so only momentum would move the weights
        if self.schedule and isinstance(self.method, DiLoCo):
            self.method.lr, self.method.momentum = self.schedule.at(round // len(self.fragments))
        self._refresh_inner_weights()
        with torch.no_grad():
            for name, part in self._views(fragment, mean):
                outer, inner = self.weights[name], self.inner_weights[name]
                gradient = part.to(outer.device)
                if name in self.method_state:
                    self.method.move(outer, gradient, self.method_state[name])
                    inner.copy_(torch.lerp(outer.to(self.device), inner.float(), self.alpha) if self.alpha else outer)
                else:
                    outer.sub_(gradient)
                    if name.endswith("running_var"):  # the codec's rounding may overshoot
                        outer.clamp_(min=0.0)
                    inner.copy_(outer if inner.is_floating_point() else outer.round_())

    @torch.no_grad()
    def _copy_into_model(self, weights: Mapping[str, Tensor]) -> None:
        self._refresh_inner_weights()
        for name, inner in self.inner_weights.items():
            inner.copy_(weights[name])

    def reset_inner_weights(self) -> None:
        """Copy the outer weights into the model and clear the error feedback, discarding unsynchronized progress."""
        self._copy_into_model(self.weights)
        for residual in self.residuals.values():
            residual.zero_()

    def hash(self) -> str:
        """Return a hex hash of the outer weights, independent of the number of ranks. All ranks must call this.

        With a mesh, which all groups share, it is a hash of all ranks' shards.
        """
        if self._ranks.layout:
            return group_digest(self.weights, self._ranks, self._ranks.size, device_independent=True)[:16]
        h = xxhash.xxh3_64()
        for name, t in sorted(self.weights.items()):
            for chunk in byte_chunks(full_tensor(from_local_like(t, self._model_tensors[name]))):
                h.update(chunk)
        return h.hexdigest()

    def state(self) -> dict[str, Tensor]:
        """Return the outer weights and outer optimizer state by checkpoint name, sharded like the model."""
        out = {
            name if name in self._external_names else f"model.{name}": from_local_like(t, self._model_tensors[name])
            for name, t in self.weights.items()
        }
        for name, tensors in self.method_state.items():
            out |= {f"outer.{name}.{key}": from_local_like(t, self._model_tensors[name]) for key, t in tensors.items()}
        return out

    @contextmanager
    def swapped_into_model(self) -> Iterator[None]:
        """Context manager in which the model has the shared outer weights instead of this group's own."""
        reshard(self._model)
        self._refresh_inner_weights()
        backup = {name: t.clone() for name, t in self.inner_weights.items()}
        self._copy_into_model(self.weights)
        try:
            yield
        finally:
            reshard(self._model)
            self._copy_into_model(backup)
