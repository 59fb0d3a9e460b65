"""A script's state is whatever `state_dict()` returns: a resumed run equals an uninterrupted one and plain PyTorch."""

import argparse
import dataclasses
import enum
import json
import math
import os
import signal
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.optim import lr_scheduler as schedulers
from torch.optim.swa_utils import SWALR, AveragedModel

import outlast
from outlast.config import Settings, with_run_dir
from outlast.config.settings import TrainingSettings
from outlast.core.checkpoint.state_dict import SavedCheckpoint, StoredState
from outlast.core.checkpoint.writer import error_message, write_checkpoint_files
from outlast.core.events import NullEventLog
from outlast.core.parallel import Ranks
from outlast.core.run_dir import checkpoint_files
from outlast.errors import DataError, UserError
from outlast.programs.api.state.workload import CustomLoop
from outlast.programs.state.stateful_objects import StatefulObjects

Program = tuple[nn.Module, list[Any], Callable[[int], object]]
"""The model, the other stateful objects, and the update of a step."""

Pair = namedtuple("Pair", "first second")


class Phase(enum.Enum):
    WARM = 1
    COLD = "cold"


@dataclasses.dataclass(frozen=True)
class Record:
    loss: float
    weights: Any


class Box:
    """Holds any state."""

    def __init__(self, **values: Any) -> None:
        self.values = values

    def state_dict(self) -> dict[str, Any]:
        return self.values

    def load_state_dict(self, values: dict[str, Any]) -> None:
        self.values = values


def described(value: Any) -> Any:
    """Return a comparable description of a value that includes all types, layouts and bits."""
    match value:
        case Tensor() if value.is_sparse:
            return value.shape, value.is_coalesced(), described([value._indices(), value._values()])
        case Tensor() if value.layout != torch.strided:
            return value.layout, described(value.to_dense())
        case Tensor():
            return value.dtype, value.shape, value.stride() if value.numel() > 1 else (), repr(value.tolist())
        case dict():
            items = [(described(key), described(item)) for key, item in value.items()]
            return type(value), getattr(value, "default_factory", None), items
        case list() | tuple() | deque():
            return type(value), getattr(value, "maxlen", None), [*map(described, value)]
        case set() | frozenset():
            return type(value), sorted(map(repr, value))
        case np.ndarray():
            return value.dtype, value.shape, value.tobytes()
    return type(value), repr(value)


def state_of(model: nn.Module, others: list[Any]) -> Any:
    flags = [p.requires_grad for p in model.parameters()], [m.training for m in model.modules()]
    return described([sorted(dict(model.named_buffers()).items()), flags, *(o.state_dict() for o in (model, *others))])


def make_loop(run_dir: Path, model: nn.Module, others: list[Any]) -> CustomLoop:
    checkpoint_files.make_run_dir(run_dir)
    events = NullEventLog(group=0, life="test", rank=0)
    config = with_run_dir(Settings(training=TrainingSettings(steps=200)), str(run_dir))
    sizes = {"microbatches": 24, "seed": 0, "checkpoint_interval": 100, "digest_every": 10}
    return CustomLoop(config, events, StatefulObjects(model, others), Ranks(), **sizes)


def write_checkpoint(loop: CustomLoop, step: int) -> None:
    loop.state.capture_update()
    loop.engine.step = step
    tensors, metadata = loop.engine.checkpoint_state()
    write_checkpoint_files(
        loop.engine.run_dir, step, tensors, {"state.json": json.dumps(metadata, sort_keys=True)}, Ranks()
    )


def train(program: Program, steps: range) -> None:
    """Train in plain PyTorch."""
    model, _, update = program
    for step in steps:
        model.zero_grad()
        model(torch.randn(3, 4, generator=torch.Generator().manual_seed(step))).abs().square().mean().backward()
        update(step)


def check_transfers(run_dir: Path, make: Callable[[], Program], at: int = 3) -> None:
    """Check that a resumed process and a healed one, which was at another step, continue as the original does."""

    def seeded() -> tuple[Program, CustomLoop]:
        torch.manual_seed(0)
        program = make()
        return program, make_loop(run_dir, *program[:2])

    (original, donor), (resumed, resuming), (healed, healing) = seeded(), seeded(), seeded()
    train(original, range(at))
    write_checkpoint(donor, at)
    resuming.engine.resume()
    train(healed, range(1))
    healing.state.capture_update()
    tensors, metadata = donor.engine.export_state()
    healing.state.load(StoredState.in_memory("a peer", tensors, json.loads(json.dumps(metadata))))
    assert resuming.engine.step == at and resuming.engine.digest() == healing.engine.digest() == donor.engine.digest()
    for steps in (range(0), range(at, at + 4)):
        for program in (original, resumed, healed):
            train(program, steps)
        assert state_of(*resumed[:2]) == state_of(*original[:2])
        assert state_of(*healed[:2]) == state_of(*original[:2])


def layers() -> Any:
    return nn.Sequential(nn.Linear(4, 3), nn.Dropout(0.0), nn.Linear(3, 2))


def odd_values() -> dict[str, Any]:
    flat = torch.arange(12.0)
    return {
        "containers": [Counter("aab"), OrderedDict(b=1, a=2), defaultdict(list, a=[1]), deque([1, 2], 5), {3, "x"}],
        "tuples": [Pair(1, torch.ones(2)), torch.Size([2, 3]), (), frozenset({(1, 2)}), range(1, 9, 2)],
        "keys": {1: torch.ones(1), "1": torch.zeros(2), (1, "a"): torch.ones(3), None: 0, 2.5: 1, Phase.WARM: 2},
        "a.b": torch.ones(2),
        "a": {"b": torch.zeros(3)},
        "scalars": [math.nan, -math.inf, -0.0, 2**80, 1 - 2j, b"\0\xff", bytearray(b"a"), "text", Path("a/b")],
        "numpy": [np.float32(0.1), np.float64(2), np.int8(-3), np.bool_(True), np.complex64(1j), np.dtype("int16")],
        "arrays": [np.arange(6).reshape(2, 3).T, np.zeros((0, 2)), np.array(1.5), np.array(["ab", "c"])],
        "torch": [torch.bfloat16, torch.device("cpu")],
        "records": [Phase.COLD, Record(0.5, [1]), argparse.Namespace(a=1)],
        "strided": [torch.arange(6.0).view(2, 3).T, torch.arange(9)[::3], torch.ones(3, 1).expand(3, 4)],
        "images": torch.arange(24.0).view(1, 2, 3, 4).contiguous(memory_format=torch.channels_last),
        "dtypes": [torch.tensor([True, False, True]), torch.ones(2).bfloat16(), torch.empty(0, 3), torch.empty(0)],
        "complex": [torch.tensor([1j]), torch.tensor([[1j, 2]], dtype=torch.complex128), torch.tensor([1j]).conj()],
        "sparse": [torch.eye(3).to_sparse(), torch.zeros(2).to_sparse(), torch.eye(2).to_sparse_csr()],
        "views": [flat, flat, flat[2:8].view(2, 3)],
    }


class OddStateOptimizer(torch.optim.SGD):
    """Keeps everything in its state that `Optimizer.load_state_dict` would cast or garble."""

    def step(self, closure: Any = None) -> None:
        super().step()
        state = self.state[self.param_groups[0]["params"][0]]
        state["count"] = state.get("count", 0) + 1
        state["double"] = state.get("double", 0) + torch.ones(3, 4).double() / 3
        state |= odd_values()


@pytest.mark.filterwarnings("ignore:Sparse CSR")
def test_values_added_during_training_are_restored_with_their_type_and_layout(tmp_path: Path) -> None:
    def make() -> Program:
        model = layers()
        optimizer, box = OddStateOptimizer(model.parameters(), 0.1, 0.9), Box(gone=torch.ones(2), grows=torch.ones(0))

        def update(step: int) -> None:
            optimizer.step()
            if step == 1:
                box.values = odd_values() | {"grows": box.values["grows"], "by parameter": {model[0].bias: 0}}
            if step >= 1:
                box.values["by parameter"][model[0].bias] += 1
                box.values["views"][0].add_(1)  # the other two must follow
            box.values["grows"] = torch.cat([box.values["grows"], torch.ones(1)])

        return model, [optimizer, box], update

    check_transfers(tmp_path, make)


class Warmup:
    def __init__(self) -> None:
        self.calls, self.shape = 0, math.cos

    def __call__(self, step: int) -> float:
        self.calls += 1
        return self.shape(step) / self.calls


SCHEDULERS: list[Callable[[Any], Any]] = [
    lambda o: schedulers.SequentialLR(o, [schedulers.LinearLR(o), schedulers.MultiStepLR(o, [1, 1, 2])], [4]),
    lambda o: schedulers.ChainedScheduler([schedulers.ConstantLR(o), schedulers.ExponentialLR(o, 0.9)]),
    lambda o: schedulers.LambdaLR(o, Warmup()),
    lambda o: schedulers.MultiplicativeLR(o, lambda step: 0.9),
    lambda o: schedulers.CyclicLR(o, 0.01, 0.1, 2, mode="exp_range", gamma=0.9),
    lambda o: schedulers.OneCycleLR(o, 0.1, 10),
    lambda o: schedulers.CosineAnnealingWarmRestarts(o, 2, 2),
    lambda o: schedulers.CosineAnnealingLR(o, 5),
    lambda o: schedulers.PolynomialLR(o, 9),
    lambda o: schedulers.StepLR(o, 2),
    lambda o: schedulers.ReduceLROnPlateau(o, patience=3),
    lambda o: SWALR(o, 0.01, 5),
]


def test_all_schedulers_and_averaged_weights_resume(tmp_path: Path) -> None:
    def make() -> Program:
        model = layers()
        optimizers = [torch.optim.SGD(model.parameters(), 0.01, 0.5) for _ in SCHEDULERS]
        scheduled, average = [new(o) for new, o in zip(SCHEDULERS, optimizers, strict=True)], AveragedModel(model)

        def update(step: int) -> None:
            for optimizer, scheduler in zip(optimizers, scheduled, strict=True):
                optimizer.step()
                scheduler.step(*[1.0] * isinstance(scheduler, schedulers.ReduceLROnPlateau))
            average.update_parameters(model)

        return model, [*optimizers, *scheduled, average], update

    check_transfers(tmp_path, make)


class Images(nn.Conv2d):
    def forward(self, x: Tensor) -> Tensor:  # pyright: ignore[reportIncompatibleMethodOverride]
        return super().forward(x.view(1, 3, 2, 2))


class Lookup(nn.Embedding):
    def forward(self, x: Tensor) -> Tensor:  # pyright: ignore[reportIncompatibleMethodOverride]
        return super().forward(x.argmax(1))


class Complex(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:  # pyright: ignore[reportIncompatibleMethodOverride]
        return super().forward(x.to(self.weight.dtype))


OPTIMIZED: dict[str, tuple[Callable[[], Any], Callable[[Any], Any]]] = {
    "channels_last": (
        lambda: Images(3, 2, 2).to(memory_format=torch.channels_last),  # pyright: ignore
        lambda params: torch.optim.AdamW(params, fused=True),
    ),
    "sparse": (lambda: Lookup(4, 2, sparse=True), lambda params: torch.optim.SGD(params, 0.1, 0.9)),
    "complex128": (lambda: Complex(4, 2, dtype=torch.complex128), torch.optim.Adam),
    "bfloat16": (lambda: Complex(4, 2, dtype=torch.bfloat16), torch.optim.NAdam),
    "factored": (layers, torch.optim.Adafactor),
}


@pytest.mark.parametrize("name", OPTIMIZED)
def test_optimizer_state_keeps_its_dtype_and_layout(tmp_path: Path, name: str) -> None:
    def make() -> Program:
        model = OPTIMIZED[name][0]()
        optimizer = OPTIMIZED[name][1](model.parameters())
        return model, [optimizer], lambda step: optimizer.step()

    check_transfers(tmp_path, make)


def test_loading_adds_no_option_to_an_optimizer(tmp_path: Path) -> None:
    """`__setstate__` adds defaults, which only a restarted group would have."""

    def make() -> Program:
        model = layers()
        optimizer = torch.optim.SGD(model[0].parameters(), 0.1)
        del optimizer.defaults["differentiable"], optimizer.param_groups[0]["differentiable"]
        return model, [optimizer], lambda step: step == 4 and optimizer.add_param_group({"params": model[2].bias})

    check_transfers(tmp_path, make)


def test_loading_keeps_script_references_valid_and_runs_no_extra_step(tmp_path: Path) -> None:
    steps = []

    def make() -> Program:
        model, rate, start = layers(), torch.tensor(0.1), torch.ones(2)
        optimizer, box = torch.optim.Adam(model.parameters(), rate), Box(last=start)
        optimizer.register_step_post_hook(lambda *_: steps.append(1))
        group = optimizer.param_groups[0]

        def update(step: int) -> None:
            optimizer.step()
            rate.mul_(0.5)
            group["eps"] *= 2
            box.values["last"] = box.values["last"] + start  # loading in place would overwrite `start`

        return model, [optimizer, box], update

    check_transfers(tmp_path, make)
    assert len(steps) == 3 + 1 + 3 * 4


class Changing(nn.Module):
    """Changes everything about itself that a module can."""

    def __init__(self) -> None:
        super().__init__()
        self.body, self.head, self.temperature = nn.Linear(4, 4), nn.Linear(4, 4), 4.0
        self.tied = nn.Linear(4, 4)
        self.tied.weight = self.head.weight
        self.teacher, self.base = nn.Linear(4, 4), nn.Linear(4, 4)
        for frozen in (self.body, self.teacher, self.base):
            frozen.requires_grad_(False)
        self.register_buffer("queue", torch.zeros(1))
        self.register_buffer("first", torch.zeros(1))
        self.register_buffer("center", torch.zeros(4), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        x = self.tied(self.head(self.body(self.base(x)))) + self.teacher(x) - self.center
        return x / self.temperature * getattr(self, "gain", 1.0)

    def get_extra_state(self) -> Any:
        return {"temperature": self.temperature}

    def set_extra_state(self, state: Any) -> None:
        self.temperature = state["temperature"]


def changing() -> Program:
    model: Any = Changing()
    scale = nn.Parameter(torch.ones(()))
    optimizer = torch.optim.AdamW([*model.head.parameters(), scale], 0.01)

    def update(step: int) -> None:
        scale.grad = scale.detach() / 2
        optimizer.step()
        model.temperature *= 0.9 * scale.item()
        model.teacher.weight.data.lerp_(model.head.weight.data, 0.1)
        model.teacher.bias.data = model.teacher.bias.data * 0.9
        model.center.data.add_(0.1)
        model.queue = torch.cat([model.queue, torch.ones(1)])
        if step == 1:
            model.body.requires_grad_(True)
            model.gain, model.first = nn.Parameter(torch.ones(4)), None
            model.register_buffer("later", torch.ones(2))
            optimizer.add_param_group({"params": [model.body.bias, model.gain, model.body.weight], "lr": 0.1})
        if step == 2:
            model.head.bias.requires_grad_(False)
            model.tied.eval()

    return model, [optimizer], update


def test_a_model_with_changed_structure_flags_and_frozen_weights_resumes(tmp_path: Path) -> None:
    check_transfers(tmp_path, changing)
    stored = SavedCheckpoint.read(tmp_path, 3).layout()
    assert "model.teacher.weight" in stored and not any(name.startswith("model.base") for name in stored)


def test_the_initial_state_can_be_revisited_after_a_resume(tmp_path: Path) -> None:
    torch.manual_seed(0)
    original = changing()
    loop = make_loop(tmp_path, *original[:2])
    initial, trained = state_of(*original[:2]), list(loop.objects.trained_parameters())
    train(original, range(4))
    loop.state.origin = {"loss": 1.5}
    write_checkpoint(loop, 4)
    torch.manual_seed(0)
    resumed = changing()
    loop = make_loop(tmp_path, *resumed[:2])
    loop.state.keep_initial = lambda metadata: True
    loop.engine.resume()
    with loop.state.at_initial_state():
        assert (loop.engine.step, loop.state.origin, list(loop.objects.trained_parameters())) == (
            0,
            {"loss": 1.5},
            trained,
        )
        assert state_of(*resumed[:2]) == initial
        train(resumed, range(1))
    assert loop.engine.step == 4 and state_of(*resumed[:2]) == state_of(*original[:2])


def test_trained_parameters_cover_all_modules_and_optimizers_and_stay_included() -> None:
    model, head, scale = layers(), nn.Linear(2, 1, bias=False), nn.Parameter(torch.ones(()))
    model[0].requires_grad_(False)
    objects = StatefulObjects(model, [head, torch.optim.SGD([head.weight, scale], 0.1), AveragedModel(model), model[2]])
    first = ["model.2.weight", "model.2.bias", "0.Linear.weight", "1.SGD.params.1"]
    assert list(objects.trained_parameters()) == first
    model[0].bias.requires_grad_(True)
    head.requires_grad_(False)
    assert list(objects.trained_parameters()) == ["model.0.bias", *first]


def test_a_cache_that_forward_fills_is_not_state(tmp_path: Path) -> None:
    model = layers()
    model.register_buffer("cache", torch.zeros(1), persistent=False)
    loop = make_loop(tmp_path, model, [torch.optim.SGD(model.parameters(), 0.1)])
    loop.objects.trained_parameters()
    model.cache = torch.zeros(9)
    loop.objects.microbatches_done()
    loop.state.capture_update()
    assert "model.cache" not in loop.engine.export_state()[0]


def test_unserializable_state_is_reported_by_name_immediately() -> None:
    model = layers()
    optimizer, box = torch.optim.SGD(model[0].parameters(), 0.1), Box()
    with pytest.raises(UserError, match=r"1\.Box\.source is a generator, which can't be saved"):
        StatefulObjects(model, [optimizer, Box(source=(i for i in ()))])
    with pytest.raises(UserError, match=r"model\.weight of LazyLinear is uninitialized"):
        StatefulObjects(nn.LazyLinear(2), [optimizer])
    objects = StatefulObjects(model, [optimizer, box])
    box.values = {"f": lambda: 0}
    with pytest.raises(UserError, match=r"1\.Box\.f is a function that wasn't in the state when the run began"):
        objects.capture()
    optimizer.add_param_group({"params": [nn.Parameter(torch.ones(1))]})
    box.values = {}
    assert objects.unrestorable_change(objects.capture()) == "0.SGD.params.2 was added"
    del model[2].bias
    assert objects.unrestorable_change(objects.capture()) == "model.2.bias was removed"


@pytest.mark.parametrize("value", [torch.ones(2), 7])
def test_an_object_that_does_not_restore_its_state_is_reported(tmp_path: Path, value: Any) -> None:
    class Forgetful(Box):
        def state_dict(self) -> dict[str, Any]:
            return {"total": self.values["total"] * 1}

        def load_state_dict(self, values: dict[str, Any]) -> None: ...

    model = layers()
    forgetful: Any = Forgetful(total=value)
    loop = make_loop(tmp_path, model, [torch.optim.SGD(model.parameters(), 0.1), forgetful])
    snapshot = loop.state.snapshot()
    forgetful.values["total"] = value + 1
    with pytest.raises(DataError, match=r"state_dict\(\) returns a different Forgetful\.total than was stored"):
        loop.state.restore(snapshot)
    forgetful.verified = False
    loop.state.restore(snapshot)


def test_an_uncompared_object_is_stored_and_replayed_but_excluded_from_the_digest(tmp_path: Path) -> None:
    loops, boxes = [], [Box(), Box()]
    for box in boxes:
        torch.manual_seed(0)
        model = layers()
        vars(box)["compared"] = False
        loops.append(make_loop(tmp_path, model, [torch.optim.SGD(model.parameters(), 0.1), box]))
    boxes[0].values = {"best": torch.tensor(0.5), "path": "a"}
    loops[0].state.capture_update()
    donor, replayer = (loop.engine for loop in loops)
    assert donor.digest() == replayer.digest() and "1.Box.best" in donor.checkpoint_state()[0]
    replayer.load_metadata(json.loads(json.dumps(donor.metadata() | donor.state.replay_metadata())))
    assert described(boxes[1].values) == described(boxes[0].values)


@contextmanager
def stopped() -> Iterator[None]:
    with pytest.raises(SystemExit) as stop:
        yield
    assert stop.value.code == 143


def test_flags_set_before_the_loop_are_those_of_a_new_run(tmp_path: Path) -> None:
    def script(run_dir: str, stop_at: int = 0) -> Any:
        torch.manual_seed(0)
        model = layers()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with outlast.run(str(tmp_path / run_dir), model, optimizer, steps=4) as run:
            model[0].requires_grad_(False)
            for step in run:
                for unit in step:
                    unit.backward(model(torch.randn(3, 4)).square().mean())
                optimizer.step()
                optimizer.zero_grad()
                if step == 1:
                    model[0].requires_grad_(True)
                if step == stop_at:
                    os.kill(os.getpid(), signal.SIGTERM)
        return state_of(model, [])

    with stopped():
        script("stopped", stop_at=2)
    assert script("stopped") == script("uninterrupted")


def test_a_checkpoint_of_the_previous_format_loads_into_the_bare_model(tmp_path: Path) -> None:
    """It has the integrations' wrapper, no layout, no extra state, no second module and tied weights stored once."""

    def make() -> tuple[Any, list[Any]]:
        torch.manual_seed(0)
        model = Changing()
        optimizer = torch.optim.AdamW(model.head.parameters(), 0.01)
        return model, [optimizer, schedulers.MultiStepLR(optimizer, [3]), AveragedModel(model.tied), nn.Linear(1, 1)]

    model, others = make()
    loop = make_loop(tmp_path, model, others)
    train((model, others, lambda step: (others[0].step(), others[1].step())), range(2))
    loop.state.capture_update()
    tensors, metadata = loop.engine.checkpoint_state()
    tensors = {f"model.{name}" if name.startswith("model.") else name: t for name, t in tensors.items()}
    tensors = {name: t for name, t in tensors.items() if not name.startswith("3.")} | {"model.numbers": torch.zeros(3)}
    plain = {key: node for key, node in metadata["plain"].items() if key != "3.Linear"}
    metadata = {key: value for key, value in metadata.items() if key not in ("layout", "origin")} | {"plain": plain}
    write_checkpoint_files(tmp_path, 2, tensors, {"state.json": json.dumps(metadata)}, Ranks())
    resumed = make()
    make_loop(tmp_path, *resumed).engine.resume()
    assert state_of(*resumed) == state_of(model, others)


def test_a_failed_write_reports_its_cause() -> None:
    assert error_message(RuntimeError("\n   Some tensors share memory\n more")) == "Some tensors share memory"
    assert error_message(RuntimeError("")) == "RuntimeError"
