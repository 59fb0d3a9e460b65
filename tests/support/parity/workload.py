"""The model, data, optimizers and callbacks of a program. Nothing here knows about outlast."""

import copy
from collections.abc import Iterator
from typing import Any, Protocol

import torch
from simgpu.device import DEVICE
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import IterableDataset

from parity.optimizers import OPTIMIZERS, SCHEDULERS
from parity.programs import LOOPS, STEPS, Program

WIDTH, OUTPUTS, VOCABULARY = 6, 4, 40
IGNORED = -100


class Observer(Protocol):
    """Receives the events of a training run; see `traces.py`."""

    def attach(self, workload: "Workload") -> None: ...
    def draw_seed(self, step: float, first_sample: int) -> int: ...
    def before_update(self, step: float, loss: float | None = None) -> Any: ...
    def finish(self) -> None: ...


class Network(nn.Module):
    """A first layer, two hidden layers and several heads. `Workload.loss` is its forward pass."""

    def __init__(self, program: Program) -> None:
        super().__init__()
        if program.body == "mlp":
            self.body = nn.Linear(24, WIDTH)
        elif program.body == "conv":
            self.body = nn.Conv2d(2, WIDTH, (2, 3))
        else:
            self.body = nn.Embedding(VOCABULARY, WIDTH, sparse=program.body == "sparse")
        self.norm = nn.LayerNorm(WIDTH)
        self.hidden = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(2))
        self.heads = nn.ModuleList(nn.Linear(WIDTH, OUTPUTS) for _ in range(program.heads + 1))
        if program.norm == "spectral":
            self.extra_norm = nn.utils.parametrizations.spectral_norm(nn.Linear(WIDTH // 2, WIDTH // 2))
        elif program.norm == "instance":
            self.extra_norm = nn.InstanceNorm1d(2, affine=True, track_running_stats=True)
        elif program.norm:
            self.extra_norm = nn.BatchNorm1d(2, momentum=None if program.norm == "cumulative" else 0.3)
        self.to({"float64": torch.float64, "bfloat16": torch.bfloat16}.get(program.dtype, torch.float32))
        if program.dtype == "mixed":
            self.heads.double()
        if program.dtype == "complex":
            self.rotation = nn.Parameter(torch.randn(WIDTH, WIDTH, dtype=torch.complex64) / 3)
        if program.strided:
            for param in self.parameters():
                if param.dim() == 4:
                    param.data = param.data.contiguous(memory_format=torch.channels_last)
                elif param.dim() == 2:
                    param.data = param.data.t().contiguous().t()
        if program.tied:
            self.hidden[1].weight = self.hidden[0].weight


class Annealer(nn.Module):
    """A factor that depends on a buffer and on extra state, whose size and keys change."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("decay", torch.ones((), device=DEVICE))
        self.history: dict[int, tuple[float, Tensor]] = {}

    def get_extra_state(self) -> dict[int, tuple[float, Tensor]]:
        return dict(self.history)

    def set_extra_state(self, state: dict[int, tuple[float, Tensor]]) -> None:
        self.history = dict(state)

    def update(self, step: int) -> None:
        self.decay.mul_(0.9)
        self.history[step] = (0.1 / step, torch.full((step,), 0.01, device=DEVICE))

    def forward(self, x: Tensor) -> Tensor:
        return x * (float(self.decay) + sum(number + float(t.sum()) for number, t in self.history.values()))


class Stream(IterableDataset):
    """Yields some samples in order."""

    def __init__(self, samples: list[dict[str, Tensor]]) -> None:
        self.samples = samples

    def __iter__(self) -> Iterator[dict[str, Tensor]]:
        return iter(self.samples)


class StatefulStream(Stream):
    """A stream that can resume in mid-epoch."""

    position = start = 0

    def __iter__(self) -> Iterator[dict[str, Tensor]]:
        self.position, self.start = self.start, 0
        while self.position < len(self.samples):
            self.position += 1
            yield self.samples[self.position - 1]

    def state_dict(self) -> dict[str, int]:
        return {"position": self.position}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.position = self.start = state["position"]


class Workload:
    """All objects of a program, freshly initialized."""

    def __init__(self, program: Program, observer: Observer) -> None:
        self.program, self.observer = program, observer
        torch.manual_seed(0)
        self.network = network = Network(program).to(DEVICE)
        self.dtype = network.norm.weight.dtype
        self.projector = nn.Linear(WIDTH, WIDTH, dtype=self.dtype).to(DEVICE) if program.second_module else None
        self.temperature = nn.Parameter(torch.ones((), dtype=self.dtype).to(DEVICE)) if program.free_parameter else None
        self.params = dict(network.named_parameters())
        self.params |= dict(self.projector.named_parameters("projector")) if self.projector else {}
        self.params |= {} if self.temperature is None else {"temperature": self.temperature}
        if program.extra_state:
            network.annealer = Annealer()
        if program.average == "teacher":
            network.teacher = copy.deepcopy(network.hidden[0]).requires_grad_(False)
        self.ema = AveragedModel(network.heads, multi_avg_fn=get_ema_multi_avg_fn(0.5))
        self.modules = [network, *[self.projector] * program.second_module]
        self.scaler = torch.amp.GradScaler(DEVICE, 2.0**14, 8.0, 0.125, 1, enabled=program.dtype == "fp16")
        """It grows after each good step, so that it soon overflows."""

        self.num_samples = program.batch_size * (program.epoch_batches or STEPS * program.microbatches)
        self.num_samples -= program.short_batch
        self.images = torch.randn(self.num_samples, 2, 3, 4, device=DEVICE)
        self.values = torch.randn(self.num_samples, OUTPUTS, device=DEVICE)
        self.tokens = torch.randint(VOCABULARY, (self.num_samples, 3), device=DEVICE)

        self._register_hook()
        observer.attach(self)  # before freezing: a frozen parameter accepts no hooks
        self._build_optimizers()
        self.scheduler = SCHEDULERS[program.scheduler](self.optimizer) if program.scheduler else None

    def _register_hook(self) -> None:
        weight, limit = self.network.hidden[0].weight, 0.01 * self.program.scales[0]
        if self.program.hook == "clamp":
            weight.register_hook(lambda grad: grad.clamp(-limit, limit))
        elif self.program.hook == "shrink":
            weight.register_hook(lambda grad: grad * 1e-6)
        elif self.program.hook == "mask":
            weight.register_post_accumulate_grad_hook(_mask_rows)

    def _build_optimizers(self) -> None:
        """Build the optimizer. Parameters that it rejects get another one in a custom loop, or else are frozen."""
        program, spec, body = self.program, OPTIMIZERS[self.program.optimizer], {*self.network.body.parameters()}
        is_sparse = program.body == "sparse"
        accepted = [p for p in self.params.values() if spec.accepts(p, is_sparse and p in body, program.options)]
        rejected = [p for p in self.params.values() if p not in {*accepted}]
        self.scheduled = [p for p in accepted if p in body]
        """The parameters that `program.freezing` applies to."""
        if program.freezing in ("always", "unfreeze", "add_group"):
            _set_trainable(self.scheduled, False)
        if program.freezing in ("always", "add_group"):
            accepted = [p for p in accepted if p not in body]
        largest_scale = max(1.0, *program.scales, program.later_scale or 0.0)
        self.lr = spec.lr / (largest_scale if spec.linear else 1.0)
        options = {key: tuple(value) if isinstance(value, list) else value for key, value in program.options.items()}
        self.optimizer = spec.cls(accepted, lr=self.lr, **options)
        self.optimizers = [self.optimizer]
        if hasattr(self.optimizer, "train"):
            self.optimizer.train()
        if rejected and program.frontend in LOOPS:
            self.optimizers.append(torch.optim.SGD(rejected, lr=0.02 / largest_scale, momentum=0.5))
        else:
            _set_trainable(rejected, False)

    def batch(self, samples: range) -> dict[str, Tensor]:
        """Return sample indices and their labels, which only mark the outputs that have a target."""
        counts = torch.tensor([self.program.targets[i % len(self.program.targets)] for i in samples])
        return {"index": torch.tensor(samples), "labels": (torch.arange(OUTPUTS) >= counts[:, None]) * IGNORED}

    def batches_of(self, step: int) -> list[dict[str, Tensor]]:
        """Return the microbatches of a step in a run of one epoch."""
        size, count = self.program.batch_size, self.program.microbatches
        return [self.batch(range(i * size, (i + 1) * size)) for i in range((step - 1) * count, step * count)]

    def dataset(self) -> list[dict[str, Tensor]] | Stream:
        """Return the samples of an epoch."""
        columns = self.batch(range(self.num_samples))
        samples = [{name: column[i] for name, column in columns.items()} for i in range(self.num_samples)]
        return {None: list, "plain": Stream, "stateful": StatefulStream}[self.program.stream](samples)

    def loss(self, step: float, index: Tensor, labels: Tensor) -> tuple[Tensor, int]:
        """Return the summed loss of a microbatch and its number of targets."""
        program, first, labels = self.program, int(index[0]), labels.to(DEVICE)
        head = first // program.batch_size // program.microbatches_per_head % program.heads
        seed = self.observer.draw_seed(step, first)
        if program.norm == "late":
            self.network.extra_norm.train(step >= program.change_step)
        half = torch.float16 if program.dtype == "fp16" else torch.bfloat16
        with torch.autocast(DEVICE, half, enabled=program.dtype in ("autocast", "fp16")):
            outputs = self._forward(index, head, seed)
        outputs = outputs.to(torch.promote_types(outputs.dtype, torch.float32))
        scale = program.scales[head % len(program.scales)]
        if program.later_scale and step >= program.change_step:
            scale = program.later_scale
        return ((outputs - self.values[index]).square() * (labels != IGNORED)).sum() * scale, count_targets(labels)

    def _forward(self, index: Tensor, head: int, seed: int) -> Tensor:
        program, network, images = self.program, self.network, self.images[index].to(self.dtype)
        if program.body == "mlp":
            x = network.body(images.flatten(1))
        elif program.body == "conv":
            x = network.body(images).mean((2, 3))
        else:
            x = network.body(self.tokens[index]).mean(1)
        x = network.norm(x.to(self.dtype))
        for _ in range(bool(program.norm) + (program.norm == "twice")):
            x = (x + network.extra_norm(x.unflatten(1, (2, -1))).flatten(1)).to(self.dtype)
        if program.dropout:
            x = x * (torch.rand(x.shape, device=DEVICE, generator=torch.Generator(DEVICE).manual_seed(seed)) > 0.2)
        if program.average == "teacher":
            x = x + network.teacher(x)
        for layer in [*network.hidden, *self.modules[1:]]:
            x = layer(x).tanh()
        if program.dtype == "complex":
            x = torch.view_as_real(x.to(torch.complex64) @ network.rotation).sum(-1)
        if program.extra_state:
            x = network.annealer(x)
        if self.temperature is not None:
            x = x * self.temperature
        return network.heads[head](x.to(network.heads[head].weight.dtype))

    def clip(self) -> None:
        """Clip the gradients, where no framework does it."""
        if self.program.clip == "norm":
            nn.utils.clip_grad_norm_(self.params.values(), self.program.clip_threshold)
        elif self.program.clip == "value":
            nn.utils.clip_grad_value_(self.params.values(), self.program.clip_threshold)

    def on_step_begin(self, step: int) -> None:
        """Run the callbacks that precede a step's microbatches."""
        if not self.program.change_after_update:
            self._change_freezing(step)

    def on_step_end(self, step: int) -> None:
        """Run the callbacks that follow the optimizer's step."""
        program, network = self.program, self.network
        if program.extra_state:
            network.annealer.update(step)
        if program.average == "ema":
            self.ema.update_parameters(network.heads)
        elif program.average == "teacher":
            for teacher, student in zip(network.teacher.parameters(), network.hidden[0].parameters(), strict=True):
                teacher.data.lerp_(student.data, 0.5)  # `.data` bypasses the version counter
        if program.change_after_update:
            self._change_freezing(step)

    def _change_freezing(self, step: int) -> None:
        if step != self.program.change_step or self.program.freezing in (None, "always"):
            return
        _set_trainable(self.scheduled, self.program.freezing != "freeze")
        is_added = len(self.optimizer.param_groups) > 1  # transformers begins a step again if a stream ends within it
        if self.program.freezing == "add_group" and self.scheduled and not is_added:
            self.optimizer.add_param_group({"params": self.scheduled, "lr": self.optimizer.param_groups[0]["lr"]})

    def statistics(self) -> dict[str, Tensor]:
        """Return the running statistics, which depend on the order of rounding."""
        return {name: t for name, t in self.network.named_buffers() if "running" in name}

    def stateful_objects(self) -> list[Any]:
        """Return the model, followed by everything else that training changes."""
        optional = [*[self.scheduler] * bool(self.scheduler), *[self.ema] * (self.program.average == "ema")]
        optional += [self.scaler] * self.scaler.is_enabled()
        return [*self.modules, *self.optimizers * (not self.program.handwritten), *optional]


def count_targets(labels: Tensor) -> int:
    """Return the number of labels that aren't ignored."""
    return int((labels != IGNORED).sum())


def _set_trainable(params: list[nn.Parameter], trainable: bool) -> None:
    for param in params:
        param.requires_grad_(trainable)


def _mask_rows(param: Tensor) -> None:
    param.grad[::2] = 0
