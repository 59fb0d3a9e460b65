"""Recording a run under outlast, and checking the plain program against the record.

Comparing final weights needs loose tolerances, because optimizers such as Adam and Lion amplify rounding noise.
The plain program therefore runs in lockstep with the record. In each step, its gradient must match the recorded one up
to summation rounding. It then continues with the recorded values, so all of its state must match bitwise.
With float accumulation, the gradient itself must match bitwise where `Checker._adds_alike` says so.
Running statistics are treated like the gradient. The key of a step's second update is the step's number plus 0.5.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import torch
import xxhash
from simgpu.device import DEVICE
from torch import Tensor

from parity.programs import STEPS, Program
from parity.workload import Workload

FINAL = STEPS + 1
"""The key of the state after the last step."""
FIXED_POINT_ERROR = 2.0**-42
"""The error of exact accumulation in float64, per microbatch, relative to a gradient's largest element."""

Snapshot = dict[str, str]


class DivergedError(Exception):
    """The plain program's own gradient isn't finite, so there is nothing to compare."""


def updates(program: Program, steps: Iterable[int]) -> list[float]:
    """Return the keys of the updates in some steps."""
    return [step + phase / 2 for step in steps for phase in range(1 if step == FINAL else program.phases)]


def describe(value: Any, path: str = "") -> Iterator[tuple[str, str]]:
    """Yield the path and a description of each part of a nested value: its type, layout and exact contents."""
    if isinstance(value, Tensor):
        data = value.detach().to_dense().contiguous().flatten().view(torch.uint8).cpu().numpy()
        yield path, f"{_layout(value)} {xxhash.xxh3_64_hexdigest(data)}"
    elif isinstance(value, Mapping | list | tuple):
        yield path, type(value).__name__
        for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from describe(item, f"{path}[{key!r}]")
    else:
        yield path, repr(value)


def _layout(tensor: Tensor | None) -> str:
    if tensor is None:
        return "None"
    if tensor.is_sparse:
        return f"{tensor.dtype} {[*tensor.shape]} rows {tensor.coalesce().indices().tolist()}"
    strides = [stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True) if size > 1]
    return f"{tensor.device.type} {tensor.dtype} {[*tensor.shape]} strides {strides}"


def snapshot(workload: Workload) -> Snapshot:
    """Describe all state of a workload."""
    objects = {f"{i}.{type(o).__name__}": o.state_dict() for i, o in enumerate(workload.stateful_objects())}
    params = {name: {"data": p, "requires_grad": p.requires_grad} for name, p in workload.params.items()}
    return dict(describe({"params": params, **objects}))


def assert_same(found: Snapshot, expected: Snapshot, what: str) -> None:
    """Assert that two snapshots are equal, and list the first differences otherwise."""
    different = [path for path in {**expected, **found} if found.get(path) != expected.get(path)]
    lines = [f"  {path}: found {found.get(path)}, expected {expected.get(path)}" for path in different[:6]]
    assert not different, "\n".join([f"{what}: {len(different)} values differ", *lines])


class Recorder:
    """Records the state and the gradient before each update of a run under outlast."""

    _outlast_untracked = True

    def __init__(self) -> None:
        self.states: dict[float, Snapshot] = {}
        self.statistics: dict[float, dict[str, Tensor]] = {}
        self.gradients: dict[float, dict[str, Tensor | None]] = {}
        self.losses: dict[float, float | None] = {}
        self.seeds: dict[tuple[float, int], int] = {}

    def attach(self, workload: Workload) -> None:
        self.workload = workload

    def draw_seed(self, step: float, first_sample: int) -> int:
        """Draw a microbatch's dropout seed from the global RNG, which outlast seeds."""
        self.seeds[step, first_sample] = seed = int(torch.randint(2**31, (), device=DEVICE))
        return seed

    def before_update(self, step: float, loss: float | None = None) -> float | None:
        assert step not in self.states, f"step {step} is applied twice"
        assert {p.device.type for p in self.workload.params.values()} == {DEVICE}
        self.states[step], self.losses[step] = snapshot(self.workload), loss
        self.gradients[step] = {n: _copy(p.grad) for n, p in self.workload.params.items()}
        self.statistics[step] = {name: t.clone() for name, t in self.workload.statistics().items()}
        return loss

    def finish(self) -> None:
        self.states[FINAL] = snapshot(self.workload)

    def trace(self, step: float) -> Snapshot:
        """Return everything about a step that a resume or a heal must reproduce bitwise."""
        return self.states[step] | dict(describe({"grad": self.gradients.get(step), "loss": self.losses.get(step)}))


class Checker:
    """Compares the plain program with a record, step by step."""

    _outlast_untracked = True

    def __init__(self, record: Recorder) -> None:
        self.record = record
        self.steps: list[float] = []
        self._magnitudes: dict[str, float] = defaultdict(float)
        """For each parameter, the sum over this step's microbatches of the gradient's largest element."""
        self._unclipped_norms: dict[str, float] = {}
        self._weights = set[float]()
        self.weight = 1.0
        """Multiplies the gradient of the current microbatch, after the program's hooks have seen it."""

    def attach(self, workload: Workload) -> None:
        self.workload = workload
        for name, param in workload.params.items():
            param.register_hook(partial(self._weigh, name))
            param.register_post_accumulate_grad_hook(partial(self._measure_norm, name))

    def _weigh(self, name: str, grad: Tensor) -> Tensor:
        grad = grad * self.weight
        self._weights.add(self.weight)
        # A sparse gradient may list a row several times, and those entries are summed too.
        magnitude = float(grad._values().abs().sum(0).max() if grad.is_sparse else grad.abs().max())
        self._magnitudes[name] += magnitude / self.workload.scaler.get_scale()
        return grad

    def _measure_norm(self, name: str, param: Tensor) -> None:
        self._unclipped_norms[name] = float(_widen(param.grad).norm()) / self.workload.scaler.get_scale()

    def draw_seed(self, step: float, first_sample: int) -> int:
        assert (step, first_sample) in self.record.seeds, f"step {step} lacks the microbatch at sample {first_sample}"
        return self.record.seeds[step, first_sample]

    def before_update(self, step: float, loss: float | None = None) -> float | None:
        """Check the state, the gradient and the loss. Adopt the recorded gradient, and return the recorded loss."""
        overflows = not all(map(math.isfinite, [*self._magnitudes.values(), *self._unclipped_norms.values()]))
        is_finite = all(p.isfinite().all() for p in self.workload.params.values())
        if overflows and not (self.workload.scaler.is_enabled() and is_finite and math.isfinite(loss or 0.0)):
            raise DivergedError
        self._adopt_statistics(step)
        self._check_state(step)
        if overflows:  # each scaler has already decided whether to skip, which the next state shows
            for name, param in self.workload.params.items():
                param.grad = _copy(self.record.gradients[step][name])
        else:
            self._adopt_gradients(step)
        self._magnitudes.clear()
        self._unclipped_norms.clear()
        self._weights.clear()
        recorded = self.record.losses[step]
        assert loss is None or math.isclose(recorded, loss, rel_tol=1e-14), f"parity: loss {recorded}, not {loss}"
        return recorded

    def _adopt_statistics(self, step: float) -> None:
        """Check the running statistics up to one rounding per call of the layer and side, and take the record's."""
        for name, expected in self.workload.statistics().items() if step in self.record.statistics else ():
            found, calls = self.record.statistics[step][name], 2 * self.workload.program.microbatches
            error = float((found.double() - expected.double()).abs().max())
            tolerance = 2 * calls * torch.finfo(found.dtype).eps * max(1.0, float(expected.abs().max()))
            assert error <= tolerance, f"parity: {name} in step {step}: off by {error:.3g} > {tolerance:.3g}"
            expected.copy_(found)

    def _adopt_gradients(self, step: float) -> None:
        tolerances, adds_alike = self._tolerances(), self._adds_alike()
        # Adding 0.0 turns -0.0 into 0.0: for a term without the gradient, or in plain PyTorch after zeroing in place.
        has_same_zeros = self.workload.program.shares == 1 and self.workload.program.zero_grad != "in_place"
        for name, param in self.workload.params.items():
            found, what = self.record.gradients[step][name], f"parity: gradient of {name} in step {step}"
            assert _layout(found) == _layout(param.grad), f"{what}: found {_layout(found)}, not {_layout(param.grad)}"
            if found is not None:
                error = float((_widen(found) - _widen(param.grad)).abs().max())
                size = float(_widen(param.grad).abs().max())
                tolerance = 0.0 if adds_alike and not found.is_sparse else tolerances[name]
                assert error <= tolerance, f"{what}: off by {error:.3g} > {tolerance:.3g} at {size:.3g}"
                if adds_alike and has_same_zeros:
                    assert [*describe(found)] == [*describe(param.grad)], f"{what}: its bits differ"
                param.grad = _copy(found)

    def _adds_alike(self) -> bool:
        """Return whether float accumulation has added this step's gradients in the plain program's order and precision.

        That is so with one share, or one for each microbatch, unless a weight rounds. Three or more 16-bit terms are
        added in float32, and the built-in trainer clips with a norm of its own.
        """
        program = self.workload.program
        is_in_order = program.shares == program.microbatches and (program.shares == 2 or program.dtype != "bfloat16")
        is_unweighted = len(self._weights) == 1 and math.log2(*self._weights).is_integer()
        clips_alike = program.frontend != "trainer" or not program.clip
        return (program.shares == 1 or is_in_order) and is_unweighted and clips_alike

    def finish(self) -> None:
        self._check_state(FINAL)
        assert self.steps == [*self.record.states] == updates(self.workload.program, range(1, FINAL + 1))

    def _check_state(self, step: float) -> None:
        assert step in self.record.states, f"parity: step {step} is missing"
        self.steps.append(step)
        found, expected = self.record.states[step], snapshot(self.workload)
        assert_same(found, expected, f"parity: state after step {step - 1}")

    def _tolerances(self) -> dict[str, float]:
        """Return the largest error that summation rounding explains in each parameter's gradient.

        Plain PyTorch rounds each of K weighted gradients and K - 1 partial sums, and outlast rounds the result. Each
        rounding is at most half an epsilon of the summed magnitudes. Clipping by norm scales that error, and adds the
        relative error of the norm.
        """
        program = self.workload.program
        grads = {name: p.grad for name, p in self.workload.params.items() if p.grad is not None}
        epsilons = {name: torch.finfo(grad.dtype).eps for name, grad in grads.items()}
        roundings = program.microbatches + 2
        errors = {n: roundings * max(epsilons[n], FIXED_POINT_ERROR) * self._magnitudes[n] for n in grads}
        unclipped_norm = math.hypot(*self._unclipped_norms.values())
        if program.clip != "norm" or not unclipped_norm:
            return errors
        factor = math.hypot(*(float(_widen(grad).norm()) for grad in grads.values())) / unclipped_norm
        norm_error = math.hypot(*(errors[n] * grads[n].numel() ** 0.5 for n in grads)) / unclipped_norm
        norm_error += 4 * max(epsilons.values())
        return {n: factor * errors[n] + norm_error * float(grads[n].abs().max()) for n in grads}


def _copy(grad: Tensor | None) -> Tensor | None:
    """Copy a gradient with its strides and its alignment in memory, on which the rounding of `torch.dot` depends."""
    if grad is None or grad.is_sparse:
        return None if grad is None else grad.clone()
    memory = grad.new_empty(grad.numel() + 64)
    offset = (grad.data_ptr() - memory.data_ptr()) % 64 // grad.itemsize
    return memory.as_strided(grad.shape, grad.stride(), offset).copy_(grad)


def _widen(tensor: Tensor) -> Tensor:
    return tensor.detach().to(torch.promote_types(tensor.dtype, torch.float64)).to_dense()
