"""Custom loops on simulated GPUs: a stop and a resume change no bit, and leave every tensor on its device."""

import os
import signal
import sys
from collections import defaultdict
from unittest.mock import MagicMock

import pytest
import torch
import torch.nn.functional as F
from cases import by_check
from torch import nn
from torch.optim.swa_utils import AveragedModel
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import outlast
from outlast.core.gradients.numerics import tensor_hash
from outlast.errors import EXIT_STOPPED

PROGRAMS = {}


def program(function):
    PROGRAMS[function.__name__] = function
    return function


def mlp(*middle):
    return nn.Sequential(nn.Linear(8, 8), *middle, nn.Dropout(0.2), nn.Linear(8, 2))


def noise(device="cuda"):
    return torch.randn(4, 8, device=device)


def train(model, *others, optimizer=None, loss=None, after_step=None, before_loop=None, **options):
    """Train for six steps, and return the objects. The process is stopped after the step that `STOP_AT` names."""
    optimizer = optimizer or torch.optim.AdamW(model.parameters(), 1e-2)
    scaler = next((o for o in others if isinstance(o, torch.amp.GradScaler)), torch.amp.GradScaler(enabled=False))
    with outlast.run("run", model, optimizer, *others, steps=6, microbatches=2, **options) as run:
        if before_loop:
            before_loop()
        for step in run:
            for item in step:
                scaler.scale(loss(item) if loss else model(noise()).square().mean()).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            if after_step:
                after_step(step, run)
            if str(step) == os.environ.get("STOP_AT"):
                os.kill(os.getpid(), signal.SIGTERM)
    return [model, optimizer, *others]


def train_on(loader):
    model = mlp().cuda()
    return train(model, data=loader, loss=lambda b: model(b[0].cuda(non_blocking=True)).square().mean())


class Split(nn.Module):
    def __init__(self, first, second):
        super().__init__()
        self.first, self.second = mlp(nn.BatchNorm1d(8))[:-1].to(first), mlp(nn.BatchNorm1d(8)).to(second)

    def forward(self, x):
        for half in (self.first, self.second):
            x = half(x.to(half[0].weight.device))
        return x.cuda()


class Augmented(TensorDataset):
    def __getitem__(self, i):
        return [self.tensors[0][i] + torch.randn(8, device="cuda:0") + torch.randn(8, device="cuda:1").to("cuda:0")]


class Stream(IterableDataset):
    def __init__(self, device):
        self.device, self.position = device, 0

    def __iter__(self):
        for self.position in range(self.position + 1, 1000):  # noqa: B020
            yield [torch.randn(8, device=self.device)]


@program
def two_gpus_and_the_default_device():
    """Dropout, a scaler, augmentation, and every kind of state, with a part on each GPU."""
    torch.set_default_device("cuda")
    model, scaler = Split("cuda:0", "cuda:1"), torch.amp.GradScaler(init_scale=2.0**18)
    model.center, hidden = torch.zeros(5000, device="cuda:1"), torch.zeros(4, 2, device="cuda:1")
    loader = DataLoader(Augmented(torch.randn(24, 8)), 4, shuffle=True, generator=torch.Generator("cuda"))

    def loss(batch):
        nonlocal hidden
        with torch.autocast("cuda"):
            output = model(batch[0]).float().to("cuda:1") + hidden + model.center.sum()
        hidden = 0.1 * output.detach()
        return output.square().mean().cuda()

    def after_step(step, run):
        bias = model.second[0].bias.data
        model.center.data[step] += 0.1  # neither its version nor a sample of its elements shows this
        model.total = getattr(model, "total", 0) + bias
        model.generator = getattr(model, "generator", None) or torch.Generator("cuda:1").manual_seed(1)
        run.state["total"] = run.state.get("total", 0) + model.total
        bias.add_(0.01 * run.state["total"] + torch.randn(8, device="cuda:1", generator=model.generator))

    return train(model, scaler, loss=loss, after_step=after_step, data=loader, variables=lambda: hidden)


@program
def moved_inside_the_run():
    model = mlp(nn.BatchNorm1d(8))
    return train(model, before_loop=model.cuda)


@program
def partly_moved_to_the_second_gpu():
    model = Split("cpu", "cpu")
    return train(model, loss=lambda _: model(noise("cpu")).square().mean(), before_loop=lambda: model.second.cuda(1))


@program
def moved_to_the_second_gpu():
    model = mlp()
    return train(model, loss=lambda _: model(noise("cuda:1")).square().mean(), before_loop=lambda: model.cuda(1))


@program
def first_layers_on_the_cpu():
    return train(Split("cpu", "cuda"))


@program
def last_layers_on_the_cpu():
    return train(Split("cuda", "cpu"))


@program
def two_gpus_in_backward():
    return train(Split("cuda:1", "cuda:0"), accumulate_in_backward=True)


@program
def teacher_on_another_gpu():
    model, teacher = mlp().cuda(), mlp().requires_grad_(False).to("cuda:1")
    return train(model, loss=lambda _: F.mse_loss(model(x := noise()), teacher(x.to("cuda:1")).cuda()))


@program
def recomputed_bfloat16():
    model = mlp().to("cuda", torch.bfloat16)
    loss = lambda _: checkpoint(model, noise().bfloat16(), use_reentrant=False).square().mean()  # noqa: E731
    return train(model, loss=loss, accumulate_in_backward=True)


@program
def spectral_norm_and_fused_adam():
    model = mlp(nn.utils.parametrizations.spectral_norm(nn.Linear(8, 8))).cuda()
    return train(model, optimizer=torch.optim.AdamW(model.parameters(), fused=True))


@program
def capturable_adam():
    model = mlp().cuda()
    optimizer = torch.optim.AdamW(model.parameters(), torch.tensor(1e-2, device="cuda"), capturable=True)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2)
    return train(model, scheduler, optimizer=optimizer, after_step=lambda *_: scheduler.step())


@program
def average_and_evaluation_on_the_cpu():
    model = mlp(nn.BatchNorm1d(8)).cuda()
    average = AveragedModel(model, device="cpu")

    def after_step(step, run):
        average.update_parameters(model)
        model.cpu().eval()(noise("cpu"))
        model.cuda().train()

    return train(model, average, after_step=after_step)


@program
def shared_evaluation():
    model = mlp().cuda()

    def after_step(step, run):
        for microbatch in (validation := run.evaluation(2)):
            microbatch.count(model(noise()).square().mean(), 4)
        model[0].bias.data.add_(validation.loss + torch.randn(8, device="cuda"))

    torch.set_default_device("cuda")
    return train(model, after_step=after_step)


@program
def pinned_batches_from_a_worker():
    loader = DataLoader(TensorDataset(torch.randn(24, 8)), 4, shuffle=True, pin_memory=True, num_workers=1)
    torch.set_default_device("cuda")
    return train_on(loader)


@program
def pinned_stream():
    torch.set_default_device("cuda")
    return train_on(DataLoader(Stream("cpu"), 4, pin_memory=True))


@program
def stream_that_draws_on_a_gpu():
    return train_on(DataLoader(Stream("cuda:1"), 4))


@program
def batches_by_number():
    model, batches = mlp().cuda(), outlast.batches(DataLoader(Augmented(torch.randn(24, 8).cuda()), 4, shuffle=True))
    return train(model, loss=lambda microbatch: model(batches[microbatch.number][0]).square().mean())


@program
def on_a_side_stream():
    with torch.cuda.stream(torch.cuda.Stream()):
        objects = train(mlp(nn.BatchNorm1d(8)).cuda(), accumulate_in_backward=True)
    torch.cuda.synchronize()
    return objects


def described(value):
    if isinstance(value, dict):
        return {str(key): described(item) for key, item in value.items()}
    return [str(value.device), repr(value.tolist())] if torch.is_tensor(value) else repr(value)


def final_state(name):
    torch.manual_seed(0)
    return [described(stateful.state_dict()) for stateful in PROGRAMS[name]()]


@pytest.mark.parametrize("name", by_check(["two_gpus_and_the_default_device"], full=PROGRAMS))
def test_a_resume_changes_no_bit_and_no_device(gpu, tmp_path, name):
    whole = gpu.call(final_state, name, cwd=tmp_path / "whole", gpus=2)
    assert whole.value and whole.backward_kernels
    stopped = gpu.call(final_state, name, cwd=tmp_path / "parts", gpus=2, env={"STOP_AT": "3"})
    assert stopped.code == EXIT_STOPPED, stopped.output
    resumed = gpu.call(final_state, name, cwd=tmp_path / "parts", gpus=2)
    assert resumed.value == whole.value
    assert "verified the resume" in resumed.output


def queue_of_keys(uses_outlast):
    """Run the queue of docs/reference/scripts.md, with the keys on the second GPU."""
    torch.manual_seed(0)
    model, inputs = nn.Linear(8, 2).cuda(), torch.randn(12, 4, 8).cuda()
    model.register_buffer("queue", torch.zeros(16, 2, device="cuda:1"))
    optimizer = torch.optim.SGD(model.parameters(), 0.05)

    def backward(number, values):
        keys = model(inputs[number]).to("cuda:1")
        ((keys @ model.queue.T - 1).square().mean() / 2).backward()
        values.update(keys=keys.detach(), count=torch.tensor(4))
        return values

    def update(step_values):
        optimizer.step()
        optimizer.zero_grad()
        assert all(values["count"].is_cpu for values in step_values)
        model.queue = torch.cat([*(values["keys"] for values in step_values), model.queue])[:16]

    if uses_outlast:
        with outlast.run("run", model, optimizer, steps=6, microbatches=2) as run:
            for step in run:
                for microbatch in step:
                    backward(microbatch.number, microbatch.values)
                update(step.values)
    else:
        for step in range(6):
            update([backward(2 * step + i, {}) for i in range(2)])
    return model.queue.flatten().tolist()


def test_values_return_to_their_device(gpu, tmp_path):
    plain, ours = (gpu.call(queue_of_keys, flag, cwd=tmp_path, gpus=2).value for flag in (False, True))
    assert ours == pytest.approx(plain, abs=1e-5)


def draw_after_loading(dataset_type):
    torch.manual_seed(1)
    torch.cuda.manual_seed_all(2)
    if dataset_type:
        outlast.batches(DataLoader(dataset_type(torch.zeros(4, 8)), 2))[0]
    return torch.randn(2, device="cuda").tolist()


class MovedToGpu(TensorDataset):
    def __getitem__(self, i):
        return torch.randn_like(self.tensors[0][i].cuda())


def draw_after(name):
    return draw_after_loading({"nothing": None, "the CPU": TensorDataset, "a GPU": MovedToGpu}[name])


def test_loading_before_cuda_is_initialized_keeps_the_scripts_seed(gpu, tmp_path):
    plain, *others = (gpu.call(draw_after, name, cwd=tmp_path).value for name in ("nothing", "the CPU", "a GPU"))
    assert others == [plain, plain]


def launch_kernels():
    """Call each Triton kernel with memory of the second GPU. Return the current GPU at each launch."""
    total, grad = torch.zeros(4, dtype=torch.int64, device="cuda:1"), torch.zeros(4, device="cuda:1")
    sys.modules["triton"] = sys.modules["triton.language"] = MagicMock(cdiv=lambda a, b: -(-a // b))
    from outlast.core.gradients.numerics import triton_kernels as kernels

    current = []
    for name in ("_add", "_mean", "_mix"):
        setattr(kernels, name, defaultdict(lambda: lambda *_, **__: current.append(torch.cuda.current_device())))
    kernels.add(total, grad, grad[0], 1.0, True)
    kernels.mean(total, grad, 0)
    kernels.mix(total, tensor_hash.MULTIPLIERS)
    return current, torch.cuda.current_device()


def test_triton_kernels_are_launched_on_the_gpu_of_their_arguments(gpu, tmp_path):
    assert gpu.call(launch_kernels, cwd=tmp_path, gpus=2).value == [[1, 1, 1], 0]


def copy_in_chunks():
    tensor_hash._PINNED_BYTES, values = 1000, torch.randn(30, 50)
    chunks = [*tensor_hash.byte_chunks(values.cuda().T)]
    whole = tensor_hash.tensor_bytes(values.cuda().T)
    assert b"".join(chunks) == whole == values.T.contiguous().numpy().tobytes()
    return max(map(len, chunks)), torch.frombuffer(whole, dtype=torch.uint8).is_pinned()


def test_a_large_tensor_is_never_pinned_whole(gpu, tmp_path):
    assert gpu.call(copy_in_chunks, cwd=tmp_path).value == [1000, False]
