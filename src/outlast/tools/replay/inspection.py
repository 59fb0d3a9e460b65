"""Examines one step while it is recomputed: each microbatch's loss, gradient norm and samples."""

import math
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from outlast.core.engine.engine import Engine
from outlast.core.engine.tasks import Task, TaskKind
from outlast.core.gradients import side_values
from outlast.core.gradients.exchange.microbatch_stats import TOKENS
from outlast.core.gradients.interface import Totals
from outlast.core.gradients.norms import norm_by_rows, sum_of_squares
from outlast.programs.api.adapters.loss_scaling import LossScaling
from outlast.programs.api.state.workload import CustomLoop
from outlast.programs.api.step import OWN_MEAN
from outlast.tools.replay.module_trace import ModuleTrace
from outlast.tools.replay.samples import Decoder, Sample, describe_inputs, find_decoder
from outlast.utils.patching import assigned


class StepInspector(ABC):
    """Yields the tasks of the next step, and measures them. All ranks use it together.

    Microbatches are accumulated one at a time, which doesn't change an exact sum. A float sum is computed once more.
    Module hooks would change what `torch.compile` generates, so they are installed only for a second, discarded
    computation.

    Args:
        engine: The engine, before the step's first microbatch.
        decode: Turns the samples' token ids into text.
        loss_scale: The factor by which the program has multiplied its losses.
    """

    def __init__(self, engine: Engine, decode: Decoder | None, loss_scale: float = 1.0) -> None:
        self._engine = engine
        self._accumulator = engine.workload.accumulator
        self._indices = range(engine.workload.spec.microbatches)
        self._names = [self._short(name) for name in self._accumulator.ranges.names]
        self._decode = decode
        self._loss_scale = loss_scale
        self._squares: dict[int, list[float]] = {}
        """For each microbatch, the squared norm of each parameter's gradient."""
        self._samples: dict[int, list[Sample]] = {}
        """For each microbatch, its samples. Those that a subclass leaves out are taken from the model's inputs."""
        self._non_finite: dict[int, dict[str, str] | None] = {}

    def tasks(self) -> Iterator[Task]:
        """Yield this rank's tasks. They are yielded again if the fixed-point range changes."""
        engine = self._engine
        accumulator = self._accumulator
        if engine.config.training.accumulation == "exact":
            yield from self._one_at_a_time(lambda: None)
        else:
            assert engine.plan is not None
            with assigned(accumulator, "shares", None):
                yield from engine.plan.redo(self._one_at_a_time(accumulator.clear))
            yield from engine.rank_tasks(engine.microbatch_order())
            engine.join_ranks()
        counters = self._accumulator.ledger
        losses = counters.losses.tolist()
        for index in self._indices:
            values = side_values.decode(counters.values.get(index, b""))
            for param in values.get(LossScaling.key, {}).get("parameters", ()):  # the sums have zeros in their place
                self._squares[index][param] = math.inf
            is_finite = math.isfinite(sum(self._squares[index]) + losses[index])
            if index not in self._non_finite and not (is_finite and index in self._samples):
                yield from self._trace(index, is_finite)

    def _one_at_a_time(self, after_each: Callable[[], None]) -> Iterator[Task]:
        engine = self._engine
        for index in engine.microbatch_order():
            squares = torch.zeros(len(self._names), dtype=torch.float64, device="cpu")
            self._accumulator.observe(partial(self._observe, squares))
            yield from engine.rank_tasks([index])
            engine.join_ranks()
            self._accumulator.observe(None)
            after_each()
            engine.ranks.sum_(squares)
            self._squares[index] = squares.tolist()

    def _observe(self, squares: Tensor, index: int, grad: Tensor, factor: float) -> None:
        layout = self._engine.ranks.layout
        if factor and grad.numel() and (not layout or layout.is_primary(self._accumulator.params[index])):
            flat = grad.to(torch.promote_types(grad.dtype, torch.float32)).contiguous()
            squares[index] += (sum_of_squares(flat) if flat.isfinite().all() else math.nan) * factor**2

    def _trace(self, index: int, is_finite: bool) -> Iterator[Task]:
        """Yield a microbatch once more, to see the model's inputs and where a non-finite value first appears."""
        ranks = self._engine.ranks
        trace = ModuleTrace(self._modules(), finds_non_finite=not is_finite)
        with eager(), trace.installed():
            yield Task(index, TaskKind.RECHECK)
        found = [each for each in ranks.all(trace.non_finite) if each]
        self._non_finite[index] = min(found, key=lambda each: each["pass"] != "forward", default=None)
        if index not in self._samples:
            has_inputs = not (ranks.layout and ranks.layout.stage)
            by_rank = ranks.all(describe_inputs(trace.inputs, self._decode) if has_inputs else [])
            distinct = [each for rank, each in enumerate(by_rank) if each not in by_rank[:rank]]
            self._samples[index] = [sample for each in distinct for sample in each]

    @abstractmethod
    def _modules(self) -> dict[nn.Module, str]:
        """Return the name of each of the program's modules."""

    def _short(self, name: str) -> str:
        """Return the name of a module or parameter as the program knows it."""
        return name

    def findings(self, totals: Totals) -> dict[str, Any]:
        """Return what was found, as JSON, once the step is all-reduced."""
        accumulator = self._accumulator
        ranks = self._engine.ranks
        microbatches = [*map(self._describe, self._indices, accumulator.mean_losses(), accumulator.side_values())]
        layers: list[dict[str, Any]] = []
        if not totals.bad_microbatches and not any(math.inf in squares for squares in self._squares.values()):
            accumulator.spread()
            norms = (norm_by_rows([mean], ranks) / self._loss_scale for mean in accumulator.means)
            layers = [{"name": name, "grad_norm": norm} for name, norm in zip(self._names, norms, strict=True)]
        layers.sort(key=lambda layer: -layer["grad_norm"])
        origins = ({"microbatch": index, **found} for index, found in self._non_finite.items() if found)
        return {"microbatches": microbatches, "layers": layers, "non_finite": next(origins, None)}

    def _describe(self, index: int, loss: float, values: Mapping[str, Any]) -> dict[str, Any]:
        """Describe a microbatch. Its gradient norm is that of its mean loss, as if it were a step of its own."""
        engine = self._engine
        squares = self._squares[index]
        counted = int(self._accumulator.settled.slots[index, TOKENS])
        weight, factor = values.get(OWN_MEAN, (counted, 1.0))
        norm = math.sqrt(sum(squares)) / self._accumulator.scale / max(counted, 1) / self._loss_scale
        largest = max(range(len(squares)), key=lambda i: (math.isnan(squares[i]), squares[i]), default=0)
        return {
            "index": index,
            "number": engine.sync.microbatch_number(engine.step + 1, index),
            "loss": loss * factor,
            "weight": weight,
            "grad_norm": norm * factor,
            "largest_gradient": self._names[largest] if any(squares) else None,
            "samples": self._samples[index],
        }


class ScriptInspector(StepInspector):
    """Inspects a step of a script. `tokenizer` is the path of one for the samples, or "" to use the script's."""

    def __init__(self, engine: Engine, tokenizer: str) -> None:
        loop = engine.workload
        assert isinstance(loop, CustomLoop)
        loop.is_inspected = True
        self._objects = loop.objects
        super().__init__(engine, find_decoder(tokenizer), LossScaling(loop).scale)

    def _modules(self) -> dict[nn.Module, str]:
        named = (pair for key, root in self._objects.named_modules.items() for pair in root.named_modules(prefix=key))
        return {module: self._short(name) for name, module in named}

    def _short(self, name: str) -> str:
        """Return a name without the key under which `outlast.run` keeps a script's model."""
        return f"{name}.".removeprefix("model.").removesuffix(".")


def eager() -> AbstractContextManager[Any]:
    """Return a context manager in which compiled modules run their Python code."""
    return torch.compiler.set_stance("force_eager") if "torch._dynamo" in sys.modules else nullcontext()
