"""The outer weights Θ, which are identical on all groups, and their relation to this group's inner weights θ.

The parameters of a fragment are exchanged as one flat float32 pseudo-gradient. Its buffers and float64 parameters are
exchanged by value instead; see `exact_values.py`.
"""

import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from typing import Any

import torch
import xxhash
from torch import Tensor, nn

from outlast.config import METHODS, FaultToleranceSettings, Settings
from outlast.config.class_loader import load_class
from outlast.core.checkpoint.state_dict import group_digest
from outlast.core.gradients.numerics.codec import CODECS, Segments
from outlast.core.gradients.numerics.tensor_hash import byte_chunks, flat_bytes
from outlast.core.parallel import Ranks
from outlast.core.parallel.full_tensors import distribute_
from outlast.core.parallel.shards import blocks, from_local_like, full_tensor, local, reshard
from outlast.core.run_dir.run_identity import SEMI_SYNC_METHOD
from outlast.core.semisync.diloco import DiLoCo
from outlast.core.semisync.exact_values import Values
from outlast.core.semisync.fragments import split_into_fragments
from outlast.core.semisync.method import Method
from outlast.core.semisync.outer_schedule import FORMER_DEFAULT, OuterSchedule, automatic_schedule
from outlast.core.semisync.outliers import ExclusionStreak
from outlast.errors import ConfigError, UserError

SAMPLED_BYTES = 1024


@dataclass(frozen=True)
class OuterUpdate:
    """What the groups have agreed on for one fragment, as this rank's shards.

    Attributes:
        fragment: The index of the fragment.
        round: The number of rounds that were committed before.
        mean: The flat mean pseudo-gradient.
        values: The shared values of the fragment's other tensors, as far as a group has changed them.
    """

    fragment: int
    round: int
    mean: Tensor
    values: Values


def _fragments(model: nn.Module, names: list[str], settings: FaultToleranceSettings, ranks: Ranks) -> list[list[str]]:
    """Return this rank's weights in each fragment. With pipeline stages, the fragments divide the whole model."""
    is_list = isinstance(model, nn.ModuleList)
    keyed = [block for m in model.modules() if isinstance(m, nn.ModuleDict) for block in m.children()]
    members = [*model.children()] if is_list and not ranks.layout else []  # with a mesh, those are stages
    block_ids = {id(block) for block in blocks(model) or keyed or members}
    block_names = [name for name, module in model.named_modules() if id(module) in block_ids]
    if not ranks.layout:
        return split_into_fragments(names, block_names, settings)

    def in_model(name: str) -> str:
        return name.partition(".")[2] if is_list else name  # a list of this rank's stages

    stages = ranks.by_stage([[*map(in_model, names)], [*map(in_model, block_names)]])
    all_names, all_blocks = ([*dict.fromkeys(name for stage in stages for name in stage[i])] for i in range(2))
    fragments = map(set, split_into_fragments(all_names, all_blocks, settings))
    return [[name for name in names if in_model(name) in fragment] for fragment in fragments]


def _outer_device(settings: FaultToleranceSettings, ranks: Ranks) -> torch.device:
    """Return the device for the outer weights and the outer optimizer's state, or reject `outer_device`."""
    device = torch.device("cpu") if settings.outer_device == "cpu" else ranks.device
    if device != ranks.device and ranks.size > 1:
        raise ConfigError(
            f'fault_tolerance.outer_device = "cpu" is unsupported with {ranks.size} GPU ranks per group, because '
            'shards are checkpointed from the model\'s device; use "model"'
        )
    return device


def _persistent_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Return the buffers that are part of a model's state dict, by name."""
    persistent = model.state_dict().keys()
    return {name: buffer for name, buffer in model.named_buffers() if name in persistent}


def _names_on_all_stages(names: list[str], ranks: Ranks) -> list[str]:
    """Return the sorted union of the `names` of all pipeline stages. With a mesh, this is a collective."""
    stages = ranks.by_stage(names) if ranks.layout else [names]
    return sorted({name for stage in stages for name in stage})


def _max_norms(tensors: Iterable[Tensor]) -> list[float]:
    """Return the largest magnitude in each tensor without copying it, or infinity if an element isn't finite."""
    extremes = [torch.stack(t.aminmax()).double() if t.numel() else t.new_zeros(2).double() for t in tensors]
    return torch.stack(extremes).abs().amax(1).nan_to_num(math.inf, math.inf).tolist() if extremes else []


def _difference(outer: Tensor, inner: Tensor) -> Tensor:
    """Return `outer - inner`, but 0 where both are the same infinity, or both NaN."""
    is_same = (outer == inner) | (outer.isnan() & inner.isnan())
    return (outer - inner).masked_fill_(is_same, 0.0)


def _as_real(t: Tensor) -> Tensor:
    return torch.view_as_real(t.detach()) if t.is_complex() else t


class OuterState:
    """Holds this rank's shards of the outer weights, which all groups share, and of the outer optimizer's state.

    The model itself holds this group's *inner* weights. Outer updates are applied to one *fragment*, a subset of the
    weights, at a time.

    It covers the trainable parameters and the persistent buffers. A complex tensor counts as its real view.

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
        self._settings = settings = config.fault_tolerance
        self._model = model
        self._ranks = ranks
        self.device = ranks.device
        device = _outer_device(settings, ranks)

        trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
        self._model_tensors = trained | _persistent_buffers(model)
        self.fragments = _fragments(model, list(self._model_tensors), settings, ranks)
        external = {name: t for name, t in {**parameters, **statistics}.items() if not name.startswith("model.")}
        self._external_names = set(external)
        """Names of the parameters and buffers outside the model. They get no "model." prefix in the state."""
        self._model_tensors |= external
        self.fragments[-1].extend(external)
        self.names = _names_on_all_stages([*self._model_tensors], ranks)
        """The names of the tensors of all pipeline stages. Groups refer to a tensor by its index here."""

        self.inner_weights = {name: local(_as_real(t).detach()) for name, t in self._model_tensors.items()}
        """θ: aliases of the model's local tensors."""
        trainable = (trained.keys() - external.keys()) | (parameters.keys() & external.keys())
        trained_names = [name for name in self._model_tensors if name in trainable]
        self._in_flat = {name for name in trained_names if self.inner_weights[name].dtype != torch.float64}
        """The names of the tensors that are exchanged as a pseudo-gradient."""
        self.weights = {
            name: t.to(device, torch.float32 if name in self._in_flat else t.dtype, copy=True)
            for name, t in self.inner_weights.items()
        }
        """Θ. Parameters of a lower precision are kept in float32."""

        self.method = load_class("fault_tolerance.semi_sync_method", METHODS[settings.semi_sync_method], Method)(config)
        self.method_state = {
            name: {key: torch.zeros_like(self.weights[name]) for key in self.method.state} for name in trained_names
        }
        """The outer optimizer's state for each parameter."""
        self._total_steps = config.total_steps
        self._first_step = 0
        is_automatic = type(self.method) is DiLoCo and config.outer_optimizer.lr is None
        self.schedule = automatic_schedule(self.num_rounds, settings.groups) if is_automatic else None
        """DiLoCo's setting if `outer_optimizer.lr` is unset. It is chosen once and stored with the run."""
        self.recent_norms: list[Sequence[float]] = [[] for _ in self.fragments]
        """The norms of each fragment's last updates, for `exclude_outliers`."""
        self.exclusions = [ExclusionStreak()] * len(self.fragments)
        has_feedback = settings.error_feedback or self.method.matrix_codec
        with_feedback = range(len(self.fragments) if has_feedback else 0)
        self.residuals = {i: torch.zeros(self.numel(i), device=self.device) for i in with_feedback}
        """The error buffers: what the codecs dropped of each fragment, to be added to its next pseudo-gradient.

        They belong to this group alone, and are neither checkpointed nor healed. Empty without error feedback.
        """

    @property
    def num_rounds(self) -> int:
        """How often each fragment is exchanged in the run."""
        return math.ceil((self._total_steps - self._first_step) / self._settings.sync_steps)

    # The model -------------------------------------------------------------------------------------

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
            self.inner_weights[name] = local(_as_real(t).detach())
            if self.inner_weights[name].shape != self.weights[name].shape:
                raise UserError(
                    f"{name} changed its shape to {[*t.shape]} during the run: expected {[*self.weights[name].shape]}, "
                    "because semi-synchronous training averages it; train synchronously"
                )

    def _sharded(self, name: str, shard: Tensor) -> Tensor:
        """Return this rank's shard of a tensor as part of one that is sharded like the model's of that name."""
        return from_local_like(shard, self._model_tensors[name])

    def _rounded_weight(self, name: str) -> Tensor:
        """Return an outer weight as the model would hold it."""
        return self.weights[name].to(self.inner_weights[name])

    @torch.no_grad()
    def _copy_into_model(self, weights: Iterable[tuple[str, Tensor]]) -> None:
        self._refresh_inner_weights()
        for name, t in weights:
            self.inner_weights[name].copy_(t)

    def sample_inner_weights(self) -> Tensor:
        """Return the bytes of the first elements of each parameter, by which a swap of the weights can be noticed."""
        self._refresh_inner_weights()
        samples = [flat_bytes(self.inner_weights[name])[:SAMPLED_BYTES].to(self.device) for name in self.method_state]
        return torch.cat(samples) if samples else torch.empty(0, device=self.device)

    def reset_inner_weights(self) -> None:
        """Copy the outer weights into the model and clear the error feedback, discarding unsynchronized progress."""
        self._copy_into_model(self.weights.items())
        for residual in self.residuals.values():
            residual.zero_()

    @contextmanager
    def swapped_into_model(self, update: OuterUpdate | None = None) -> Iterator[None]:
        """Context manager in which the model has `weights_after(update)` instead of this group's own weights."""
        reshard(self._model)
        self._refresh_inner_weights()
        backup = {name: t.clone() for name, t in self.inner_weights.items()}
        self._copy_into_model(self.weights_after(update))
        try:
            yield
        finally:
            reshard(self._model)
            self._copy_into_model(backup.items())

    @contextmanager
    def restored_in_model(self) -> Iterator[bool]:
        """Context manager in which the model has the outer weights, for code that doesn't change them.

        Unlike `swapped_into_model`, it leaves the device enough memory for a backward pass: only the tensors that
        differ are set aside, on the host. It yields whether there are any.
        """
        reshard(self._model)
        self._refresh_inner_weights()
        own = {name: _host_copy(t) for name, t in self.inner_weights.items() if not t.equal(self._rounded_weight(name))}
        self._copy_into_model((name, self.weights[name]) for name in own)
        torch.clear_autocast_cache()  # it holds casts of the weights, if autocast encloses this block
        try:
            yield bool(own)
        finally:
            reshard(self._model)
            self._copy_into_model(own.items())
            torch.clear_autocast_cache()

    # The flat pseudo-gradient ----------------------------------------------------------------------

    def _is_sparse(self, name: str) -> bool:
        """Return whether a parameter is sent with the method's `matrix_codec`."""
        return bool(self.method.matrix_codec) and self._model_tensors[name].dim() > 1

    def _flat_names(self, fragment: int) -> list[str]:
        """Return the parameters in a fragment's flat tensor, in order. Those that are sent sparsely come first."""
        names = (name for name in self.fragments[fragment] if name in self._in_flat)
        return sorted(names, key=self._is_sparse, reverse=True)

    def segments(self, fragment: int, is_gathered: bool) -> Segments:
        """Return the codecs of a flat fragment: of this rank's shards, or of the tensor that `gather` returns."""
        sparse = dense = 0
        for name in self._flat_names(fragment):
            numel = (_as_real(self._model_tensors[name]) if is_gathered else self.inner_weights[name]).numel()
            if self._is_sparse(name):
                sparse += numel
            else:
                dense += numel
        segments = (sparse, self.method.matrix_codec), (dense, CODECS[self._settings.sent_as])
        return [(numel, codec) for numel, codec in segments if codec]

    def numel(self, fragment: int) -> int:
        """Return how many elements this rank holds of a fragment's flat tensor."""
        return sum(self.inner_weights[name].numel() for name in self._flat_names(fragment))

    def _views(self, fragment: int, flat: Tensor) -> Iterator[tuple[str, Tensor]]:
        """Yield the name of each parameter in a fragment's flat tensor, with its view into that."""
        end = 0
        for name in self._flat_names(fragment):
            inner = self.inner_weights[name]
            start, end = end, end + inner.numel()
            yield name, flat[start:end].view(inner.shape)

    def pseudo_gradient(self, fragment: int) -> tuple[Tensor, dict[str, float]]:
        """Return a fragment's outer minus inner parameters as a flat float32 tensor, and each one's infinity norm.

        The outer weights are first rounded to the model's dtypes. With error feedback, the previous exchange's
        compression error is added, after its decay.
        """
        self._refresh_inner_weights()
        flat = torch.empty(self.numel(fragment), device=self.device)
        parts = dict(self._views(fragment, flat))
        for name, part in parts.items():
            torch.sub(self._rounded_weight(name).float(), self.inner_weights[name].float(), out=part)
        if self.residuals:
            flat.add_(self.residuals[fragment], alpha=self.method.error_decay)
        norms = dict(zip(parts, _max_norms(parts.values()), strict=True))
        for name in (name for name, norm in norms.items() if norm == math.inf):  # it may hold a constant infinity
            parts[name].copy_(_difference(self._rounded_weight(name), self.inner_weights[name]))
            (norms[name],) = _max_norms([parts[name]])
        return flat, norms

    def norm(self, fragment: int) -> float:
        """Return the infinity norm of this rank's shards of a fragment's outer parameters."""
        parameters = (self.weights[name] for name in self.fragments[fragment] if name in self.method_state)
        return max(_max_norms(parameters), default=0.0)

    def gather(self, fragment: int, flat: Tensor) -> Tensor:
        """Gather a flat fragment's shards on rank 0; other ranks get an empty tensor. All ranks must call this."""
        parts = list[Tensor]()
        for name, part in self._views(fragment, flat):
            unsharded = full_tensor(self._sharded(name, part))
            if self._ranks.rank == 0:
                parts.append(unsharded.flatten())
        return torch.cat(parts) if parts else flat.new_empty(0)

    def scatter(self, fragment: int, flat: Tensor | None) -> Tensor:
        """Return this rank's shards of a flat fragment that rank 0 holds. All ranks must call this."""
        out = torch.empty(self.numel(fragment), device=self.device)
        offset = 0
        for name, part in self._views(fragment, out):
            sharded = self._sharded(name, part)
            value = None if flat is None else flat[offset : offset + sharded.numel()].view(sharded.shape)
            distribute_(sharded, value, self._ranks)
            offset += sharded.numel()
        return out

    # The tensors that are exchanged by value -------------------------------------------------------

    @property
    def has_exact_values(self) -> bool:
        """Whether any tensor is outside the flat pseudo-gradients."""
        return len(self._in_flat) < len(self.weights)

    def changed_values(self, fragment: int) -> tuple[dict[str, Tensor], dict[str, float]]:
        """Return copies of a fragment's float64 parameters and changed buffers, and the infinity norm of each change.

        A buffer's norm is 0 unless an element has ceased to be finite: buffers follow the data, and a counter would
        hide the parameters.
        """
        self._refresh_inner_weights()
        values = dict[str, Tensor]()
        norms = dict[str, float]()
        for name in (name for name in self.fragments[fragment] if name not in self._in_flat):
            outer = self._rounded_weight(name)
            inner = self.inner_weights[name]
            if name in self.method_state:
                (norms[name],) = _max_norms([_difference(outer, inner)])
            elif flat_bytes(outer).equal(flat_bytes(inner)):
                continue
            elif inner.is_floating_point():
                has_changed = _difference(outer.double(), inner.double()) != 0
                norms[name] = math.inf if (has_changed & ~inner.double().isfinite()).any() else 0.0
            values[name] = _host_copy(inner.to(self.weights[name].dtype))
        return values, norms

    def gather_values(self, values: Values) -> dict[str, Tensor]:
        """Gather the ranks' shards of some tensors on rank 0; other ranks get none. All ranks must call this.

        A rank that lacks one of the others' tensors contributes its outer weight.
        """
        gathered = dict[str, Tensor]()
        for name in sorted({name for names in self._ranks.all([*values]) for name in names}):
            shard = values.get(name, self.weights[name]).to(self.device)
            unsharded = full_tensor(self._sharded(name, shard))
            if self._ranks.rank == 0:
                gathered[name] = _host_copy(unsharded)
        return gathered

    def scatter_values(self, values: Values) -> dict[str, Tensor]:
        """Return this rank's shards of the unsharded tensors that rank 0 holds. All ranks must call this."""
        shards = dict[str, Tensor]()
        for name in self._ranks.first([*values]):
            shard = torch.empty_like(self.weights[name], device=self.device)
            distribute_(self._sharded(name, shard), values.get(name), self._ranks)
            shards[name] = _host_copy(shard)
        return shards

    # Outer updates ---------------------------------------------------------------------------------

    @torch.no_grad()
    def apply_update(self, update: OuterUpdate) -> None:
        """Step the outer optimizer on a fragment, and update the model. `update.mean` may be overwritten.

        The model's parameters get the new outer weights, mixed with a fraction `fragment_update_alpha` of their own.
        """
        self._refresh_inner_weights()
        alpha = self._settings.update_alpha
        for name, received in self._received(update):
            outer = self.weights[name]
            inner = self.inner_weights[name]
            self._move(name, outer, received, self.method_state.get(name, {}), update.round)
            if alpha and name in self.method_state:
                shared = outer.to(self.device)
                inner.copy_(shared.where(shared.isinf(), torch.lerp(shared, inner.to(shared.dtype), alpha)))
            else:
                inner.copy_(outer)

    def weights_after(self, update: OuterUpdate | None) -> Iterator[tuple[str, Tensor]]:
        """Yield each outer weight with its name, as it will be once an update is applied. Nothing is changed."""
        received = dict(self._received(update)) if update else {}
        for name, outer in self.weights.items():
            if update and name in received:
                state = {key: t.clone() for key, t in self.method_state.get(name, {}).items()}
                self._move(name, outer := outer.clone(), received[name].clone(), state, update.round)
            yield name, outer

    def _received(self, update: OuterUpdate) -> Iterator[tuple[str, Tensor]]:
        yield from self._views(update.fragment, update.mean)
        yield from update.values.items()

    def _move(self, name: str, outer: Tensor, received: Tensor, state: Mapping[str, Tensor], round: int) -> None:
        """Update one outer weight and its optimizer state in place, from its mean pseudo-gradient or shared value."""
        received = received.to(outer.device)
        if name not in self.method_state:
            outer.copy_(received)
            return
        if self.schedule and isinstance(self.method, DiLoCo):
            self.method.lr, self.method.momentum = self.schedule.at(round // len(self.fragments))
        self.method.move(outer, received if name in self._in_flat else _difference(outer, received), state)

    # State -----------------------------------------------------------------------------------------

    def begin_after(self, step: int) -> None:
        """Prepare for the rounds that follow `step` steps of synchronous training."""
        self._first_step = step
        if self.schedule:
            self.schedule = automatic_schedule(self.num_rounds, self._settings.groups)

    def metadata(self) -> dict[str, Any]:
        """Return the outer optimizer's non-tensor state as JSON, for checkpoints and peers."""
        metadata: dict[str, Any] = {}
        if any(streak.length for streak in self.exclusions):
            metadata["exclusions"] = [asdict(streak) for streak in self.exclusions]
        metadata["recent_norms"] = [*self.recent_norms]
        if self.schedule:
            metadata["outer_schedule"] = asdict(self.schedule)
        if self._first_step:
            metadata["synchronous_steps"] = self._first_step
        return metadata

    def load_metadata(self, metadata: Mapping[str, Any]) -> None:
        """Restore what `metadata()` returned. An explicit `outer_optimizer.lr` takes precedence."""
        self.exclusions = [ExclusionStreak(has_accepted=i < metadata["round"]) for i in range(len(self.fragments))]
        for fragment, fields in enumerate(metadata.get("exclusions", ())[: len(self.fragments)]):
            self.exclusions[fragment] = ExclusionStreak(**fields)
        self.recent_norms = [*metadata.get("recent_norms", [[] for _ in self.fragments])]
        self._first_step = metadata.get("synchronous_steps", 0)
        was_diloco = metadata.get("trajectory", {}).get(SEMI_SYNC_METHOD, "diloco") == "diloco"
        if self.schedule and was_diloco:
            stored = metadata.get("outer_schedule")
            self.schedule = OuterSchedule(**stored) if stored else FORMER_DEFAULT

    def hash(self) -> str:
        """Return a hex hash of the outer weights, independent of the number of ranks. All ranks must call this.

        With a mesh, which all groups share, it is a hash of all ranks' shards.
        """
        if self._ranks.layout:
            return group_digest(self.weights, self._ranks, self._ranks.size, device_independent=True)[:16]
        h = xxhash.xxh3_64()
        for name, t in sorted(self.weights.items()):
            for chunk in byte_chunks(full_tensor(self._sharded(name, t))):
                h.update(chunk)
        return h.hexdigest()

    def state(self) -> dict[str, Tensor]:
        """Return the outer weights and outer optimizer state by checkpoint name, sharded like the model."""
        out = dict[str, Tensor]()
        for name, t in self.weights.items():
            is_complex = self._model_tensors[name].dtype == torch.complex64  # the only complex dtype in checkpoints
            key = name if name in self._external_names else f"model.{name}"
            out[key] = self._sharded(name, torch.view_as_complex(t) if is_complex else t)
        for name, tensors in self.method_state.items():
            out |= {f"outer.{name}.{key}": self._sharded(name, t) for key, t in tensors.items()}
        return out


def _host_copy(t: Tensor) -> Tensor:
    return t.to("cpu", memory_format=torch.contiguous_format, copy=True)
