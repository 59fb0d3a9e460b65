"""Buffers that a forward pass writes: recording each microbatch and applying the records equals plain PyTorch."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import parametrizations
from torch.utils.checkpoint import checkpoint

from outlast.core.gradients import side_values
from outlast.errors import UserError
from outlast.programs.effects.buffers import writes
from outlast.programs.effects.buffers.recorder import BufferRecorder
from outlast.programs.state.tensor_inventory import ModuleTree


def once(model, x):
    model(x).float().square().mean().backward()


def compare(model, microbatch=once, shape=(5, 4), microbatches=3, one_by_one=False, **tolerances):
    """Assert that three recorded steps end with the buffers of plain PyTorch, and return the warnings."""
    plain = copy.deepcopy(model)
    warnings = record_steps(model, microbatch, shape, microbatches, one_by_one)
    for x in batches(plain, shape, microbatches).flatten(0, 1):
        microbatch(plain, x)
    torch.testing.assert_close(dict(model.named_buffers()), dict(plain.named_buffers()), **tolerances)
    return warnings


def batches(model, shape, microbatches):
    dtype = next((p.dtype for p in model.parameters()), torch.float32)
    return (torch.randn(3, microbatches, *shape, generator=torch.Generator().manual_seed(0)) * 2 + 1).to(dtype)


def record_steps(model, microbatch=once, shape=(5, 4), microbatches=3, one_by_one=False):
    """Compute each step's microbatches in reverse order, and assert that the committed memory is never written."""
    warnings = []
    recorder = BufferRecorder(ModuleTree({"model": model}), 1, warnings.append)
    for step in batches(model, shape, microbatches):
        committed, records = {name: t.detach() for name, t in model.state_dict().items()}, []
        before = copy.deepcopy(committed)
        for x in step.flip(0):
            with recorder.recording(record := {}):
                microbatch(model, x)
                torch.testing.assert_close(committed, before, rtol=0, atol=0)
            records.insert(0, side_values.decode(side_values.encode(record)))
        torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
        for some in [[record] for record in records] if one_by_one else [records]:
            recorder.apply(some)
    return warnings


class AssigningNorm(nn.BatchNorm1d):
    """Replaces its statistics instead of writing them in place, and doesn't count its calls."""

    def forward(self, x):
        self.running_mean = self.running_mean.lerp(x.mean(0), self.momentum)
        self.running_var = self.running_var.lerp(x.var(0), self.momentum)
        return x * self.weight


class GhostNorm(nn.BatchNorm1d):
    def forward(self, x):
        return torch.cat([nn.BatchNorm1d.forward(self, part) for part in x.chunk(2)])


def shared_layer():
    norm = nn.BatchNorm1d(4)
    return nn.Sequential(norm, nn.Linear(4, 4), norm, nn.BatchNorm1d(4).eval(), nn.BatchNorm1d(4, momentum=None))


def unevenly(model, x):
    for _ in range(int(x.sum()) % 3):
        once(model, x := x + 1)


def with_a_second_pass_without_momentum(model, x):
    once(model, x)
    model.momentum = 0.0
    once(model, x + 1)
    model.momentum = 0.1


def checkpointed(reentrant):
    return lambda model, x: checkpoint(model, x.clone().requires_grad_(), use_reentrant=reentrant).sum().backward()


CASES = {
    "1d": (lambda: nn.BatchNorm1d(4), once, (5, 4)),
    "2d": (lambda: nn.BatchNorm2d(4, momentum=0.9), once, (2, 4, 3, 3)),
    "3d in float64": (lambda: nn.BatchNorm3d(4).double(), once, (2, 4, 2, 2, 2)),
    "SyncBatchNorm": (lambda: nn.SyncBatchNorm(4), once, (5, 4)),
    "InstanceNorm": (lambda: nn.InstanceNorm1d(4, affine=True, track_running_stats=True), unevenly, (2, 4, 5)),
    "cumulative": (lambda: nn.BatchNorm1d(4, momentum=None), unevenly, (5, 4)),
    "shared and frozen": (shared_layer, unevenly, (5, 4)),
    "changing momentum": (lambda: nn.BatchNorm1d(4), with_a_second_pass_without_momentum, (5, 4)),
    "reentrant checkpointing": (shared_layer, checkpointed(True), (5, 4)),
    "checkpointing": (shared_layer, checkpointed(False), (5, 4)),
    "assigning subclass": (lambda: AssigningNorm(4), unevenly, (5, 4)),
    "splitting subclass": (lambda: GhostNorm(4), once, (6, 4)),
}


@pytest.mark.parametrize("one_by_one", [False, True])
@pytest.mark.parametrize("case", CASES)
def test_running_statistics_are_those_of_sequential_pytorch(case, one_by_one):
    build, microbatch, shape = CASES[case]
    assert not compare(build(), microbatch, shape, one_by_one=one_by_one, rtol=2e-6, atol=1e-6)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_half_precision_statistics_differ_by_rounding(dtype):
    compare(nn.BatchNorm1d(4).to(dtype), rtol=4 * torch.finfo(dtype).eps, atol=0)


def test_eval_mode_sees_the_microbatchs_own_update_and_warns_about_the_others():
    outputs = []

    def microbatch(model, x):
        once(model.train(), x)
        outputs.append(model.eval()(x))

    assert not compare(nn.BatchNorm1d(4), microbatch, microbatches=1, rtol=0, atol=0)
    torch.testing.assert_close(outputs[:3], outputs[3:], rtol=0, atol=0)
    (warning,) = compare(nn.BatchNorm1d(4), microbatch)
    assert "model runs in both training and eval mode" in warning


def test_resetting_statistics_needs_one_microbatch_per_step():
    def microbatch(model, x):
        once(model, x)
        model.running_mean.copy_(x[0])
        model.num_batches_tracked.zero_()

    def build():
        model = nn.BatchNorm1d(4)
        model.num_batches_tracked += 1
        return model

    compare(build(), microbatch, microbatches=1)
    with pytest.raises(UserError, match=r"model\.running_mean was reset or assigned"):
        record_steps(build(), microbatch)


def test_non_finite_statistics_are_ignored():
    model = nn.BatchNorm1d(4)
    record_steps(model, lambda model, x: once(model, x * torch.tensor([1, 1, 1, torch.nan])))
    assert model.running_mean[:3].all() and model.running_mean[3] == 0 and model.running_var[3] == 1


def test_sync_batch_norm_is_rejected_on_several_ranks():
    model = nn.SyncBatchNorm(4)
    with (
        pytest.raises(UserError, match="on 2 ranks"),
        BufferRecorder(ModuleTree({"model": model}), 2, print).recording({}),
    ):
        model(torch.randn(3, 4))


class Writer(nn.Module):
    """Calls `write(self, x)` in its forward pass."""

    def __init__(self, write, initial, persistent=True):
        super().__init__()
        self.weight, self.write, self.position = nn.Parameter(torch.ones(4)), write, 0
        self.register_buffer("memory", initial, persistent)
        self.register_buffer("alias", initial, persistent)
        self.register_buffer("mask", torch.ones(4, 4).tril().bool())

    def forward(self, x):
        self.write(self, x)
        return x * self.weight


def enqueue(self, x):
    self.memory[:, int(self.memory[0].count_nonzero())] = x[0]


def quantized():
    return nn.Sequential(nn.Linear(4, 4), torch.ao.quantization.FakeQuantize())


WRITERS = {
    "in place": lambda: Writer(lambda self, x: self.memory.lerp_(x[0], 0.1), torch.zeros(4)),
    "through data": lambda: Writer(lambda self, x: self.memory.data.add_(x[0]), torch.zeros(4)),
    "assigned": lambda: Writer(lambda self, x: setattr(self, "memory", self.memory + x[0]), torch.zeros(4)),
    "growing": lambda: Writer(lambda self, x: setattr(self, "memory", torch.cat([self.memory, x])), torch.zeros(0, 4)),
    "first set": lambda: Writer(lambda self, x: setattr(self, "memory", x), None),
    "large queue": lambda: Writer(enqueue, torch.zeros(4, 1 << 14)),
    "observer": quantized,
}
SPECTRAL_NORMS = [parametrizations.spectral_norm, nn.utils.spectral_norm]


@pytest.mark.parametrize("case", WRITERS)
def test_other_writes_are_exact_with_one_microbatch_and_rejected_with_several(case):
    assert not compare(WRITERS[case](), microbatches=1, rtol=0, atol=0)
    with pytest.raises(UserError, match=r"wrote different values to the buffer model\.(memory|1\.\w+)"):
        record_steps(WRITERS[case]())


@pytest.mark.parametrize("spectral_norm", SPECTRAL_NORMS)
def test_spectral_norm_advances_once_per_step(spectral_norm):
    def build():
        torch.manual_seed(0)
        return spectral_norm(nn.Linear(4, 6))

    single, several, plain = build(), build(), build()
    assert not record_steps(single, microbatches=1)
    (warning,) = record_steps(several)
    assert "advances once per step" in warning
    for _ in range(3):
        plain(torch.ones(4))
    for model in (single, several):
        torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=0)
    record_steps(build(), unevenly)  # its microbatches write different values


def test_a_buffer_that_a_plain_attribute_describes_is_rejected():
    def write(self, x):
        self.memory[self.position] = x[0]
        self.position += 1

    with pytest.raises(UserError, match=r"model\.memory together with the plain attribute position"):
        record_steps(Writer(write, torch.zeros(9, 4)), microbatches=1)


def test_a_buffer_without_scratch_memory_must_be_constant(monkeypatch):
    monkeypatch.setattr(writes, "MAX_SCRATCH_BYTES", 0)
    model = WRITERS["in place"]()
    with (
        pytest.raises(UserError, match=r"model\.memory changed"),
        BufferRecorder(ModuleTree({"model": model}), 1, print).recording({}),
    ):
        model(torch.ones(1, 4))


def test_a_non_persistent_cache_is_left_alone():
    def grow(self, x):
        self.position += 1
        self.memory = F.pad(self.memory, (0, 1))
        self.alias.fill_(1.0)

    model = Writer(grow, torch.zeros(4), persistent=False)
    assert not record_steps(model)
    assert len(model.memory) == 4 + model.position == 13


@pytest.mark.parametrize("write", [lambda t, x: t.add_(x), lambda t, x: t.data.add_(x)])
def test_non_persistent_state_is_reported_whenever_it_begins_to_change(write):
    def late(self, x):
        self.position += 1
        if self.position > 5:
            write(self.memory, x[0])

    model = Writer(late, torch.zeros(4), persistent=False)
    del model.alias
    (warning,) = record_steps(model, microbatches=12)
    assert "keep changing the non-persistent buffer model.memory" in warning
