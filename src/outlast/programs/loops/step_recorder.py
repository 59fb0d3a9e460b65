"""Makes this rank's `StepRecord` of a step, as the step proceeds. That waits for the GPU, so few steps are recorded."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from outlast.core.checkpoint.state_dict import fast_digest
from outlast.core.gradients.numerics.microbatch_summary import graph_epsilon, lowest_epsilon
from outlast.core.parallel import Ranks
from outlast.core.parallel.shards import local
from outlast.programs.data.batch_contents import hash_without_rounding
from outlast.programs.loops.backward_passes import is_capturing
from outlast.programs.loops.module_calls import ignore_module_calls, report_module_calls
from outlast.programs.loops.step_record import StepRecord
from outlast.programs.state.stateful_objects import StatefulObjects

MAX_COMPARED = 8
"""How many batches, losses and learning rates of a step are recorded."""
NUM_SAMPLED_WEIGHTS = 32
MIN_UPDATE_EPSILONS = 16
"""A smaller update, in units of its weight's last digit, isn't compared, because storing the weight rounds it."""


class StepRecorder:
    """Records the steps for which `begin` is called.

    Args:
        objects: The script's objects.

    Attributes:
        is_recording: Whether the open step is recorded.
        record: What has been recorded of that step so far.
        before_work: Called in a recorded step before each call of a module, with that module, and with None before
            each backward pass.
    """

    def __init__(self, objects: StatefulObjects) -> None:
        self._objects = objects
        self.is_recording = False
        self.record = StepRecord()
        self.before_work: Callable[[nn.Module | None], None] = lambda _: None

    def begin(self) -> None:
        """Record the step that begins now. All ranks call this together, because it reshards FSDP's modules."""
        self._sampled = _sampled_parameters([*self._objects.trained_parameters().values()])
        self._weights = [*map(_sampled_weight, self._sampled)]
        self.begin_batches()

    def begin_batches(self) -> None:
        """Record only the batches from now on, until `close`. A rank may do that alone."""
        self.is_recording = True
        self.record = StepRecord(epsilon=lowest_epsilon(()))
        self._modules = {id(module) for module in self._objects.model.modules()}
        self._has_inputs = False
        self._has_called_model = False
        self._gpu_rng = _gpu_rng_state()
        report_module_calls(self._on_call)

    def end(self) -> StepRecord:
        """Return the record of the step, which has ended."""
        self.close()
        self.record.update = [*map(_update_of, self._sampled, self._weights)]
        self.record.weights = fast_digest(self._objects.trained_parameters(), Ranks())
        return self.record

    def close(self) -> None:
        """Stop recording."""
        self.is_recording = False
        ignore_module_calls()

    def note_item(self, item: Any) -> None:
        """Note an item that the innermost loop has got. What has preceded it, such as an evaluation, doesn't count."""
        if self.is_recording and not self.record.losses:
            self.record.num_items += 1
            self.record.data = []
            self._has_inputs = False
            self.note_batch(item)

    def note_batch(self, batch: Any) -> None:
        """Note a batch of any loader."""
        record = self.record
        if self.is_recording and not record.losses and len(record.data) < MAX_COMPARED and not is_capturing():
            record.is_data_computed |= self._has_called_model or _gpu_rng_state() != self._gpu_rng
            record.data.append(hash_without_rounding(batch))

    def note_loss(self, loss: Tensor, value: Tensor) -> None:
        """Note a loss that is passed to `backward`, and its value without a loss scale."""
        record = self.record
        if len(record.losses) < MAX_COMPARED and not is_capturing():
            record.epsilon = max(record.epsilon, graph_epsilon([loss]))
            record.losses.append(repr(value.item()))
        self.before_work(None)

    def note_rates(self, rates: Sequence[Any]) -> None:
        """Note the learning rates of an update."""
        if not is_capturing():
            self.record.rates += map(float, rates[: MAX_COMPARED - len(self.record.rates)])

    def _on_call(self, module: nn.Module, arguments: Any) -> None:
        self.before_work(module)
        if self._has_inputs or id(module) not in self._modules:
            return
        self._has_inputs = True
        self.note_batch([*filter(_is_readable, _tensors_among(arguments))])
        self._has_called_model = True


def _tensors_among(value: Any, depth: int = 3) -> list[Tensor]:
    """Return the tensors in a call's arguments. Any other object than a container may lead to the whole program."""
    if isinstance(value, Tensor):
        return [value]
    if not (depth and isinstance(value, list | tuple | dict)):
        return []
    items = [value[key] for key in sorted(value, key=str)] if isinstance(value, dict) else value
    return [tensor for item in items for tensor in _tensors_among(item, depth - 1)]


def _is_readable(tensor: Tensor) -> bool:
    """Return whether a tensor has values of its own, unlike one that is sharded or that `vmap` has wrapped."""
    return type(tensor) is Tensor and not tensor.is_meta and torch._C._has_storage(tensor)


def _gpu_rng_state() -> bytes:
    return torch.cuda.get_rng_state().numpy().tobytes() if torch.cuda.is_initialized() else b""


def _sampled_parameters(parameters: Sequence[Tensor]) -> list[tuple[Tensor, int]]:
    """Return the places of some weights, evenly spread over the parameters, as a parameter and a serial number."""
    usable = [p for p in parameters if p.is_floating_point() and p.layout == torch.strided]
    numbers = range(NUM_SAMPLED_WEIGHTS if usable else 0)
    return [(usable[number * len(usable) // NUM_SAMPLED_WEIGHTS], number) for number in numbers]


def _sampled_weight(place: tuple[Tensor, int]) -> float:
    parameter, number = place
    shard = local(parameter.detach())
    if not _is_readable(shard) or not shard.untyped_storage().size() or not shard.numel():  # FSDP frees its copies
        return 0.0
    return shard[tuple(number * 7919 % size for size in shard.shape)].item()


def _update_of(place: tuple[Tensor, int], weight: float) -> float:
    update = _sampled_weight(place) - weight
    is_comparable = abs(update) >= MIN_UPDATE_EPSILONS * torch.finfo(place[0].dtype).eps * abs(weight)
    return float(f"{update:.6g}") if is_comparable else 0.0
