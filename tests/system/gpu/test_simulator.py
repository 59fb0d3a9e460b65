"""The simulated GPU itself: correct programs run on it, and it catches each kind of planted mistake."""

import copy
import ctypes
import io
import os
import resource
import signal
import subprocess
import sys
import threading
import time
import warnings
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from simgpu import build
from simgpu.library import counters
from simgpu.runner import Runner
from torch import nn

from outlast.launch.replicas.fork_safety import is_gpu_driver_initialized

WITHOUT_NVML = {"PYTORCH_NVML_BASED_CUDA_CHECK": "0"}
"""Importing Lightning sets this variable, with which `torch.cuda.is_available` leaves the driver alone."""


def ones(*shape: int, device: str = "cuda") -> torch.Tensor:
    return torch.ones(shape or 4, device=device)


# --- Correct programs ------------------------------------------------------------------------------


def train(device: str, mixed_precision: bool) -> list[float]:
    torch.manual_seed(0)
    inputs = torch.randn(4, 3, 8, 8).to(device)
    model = nn.Sequential(nn.Conv2d(3, 4, 3, bias=False), nn.BatchNorm2d(4), nn.Flatten(), nn.Linear(144, 2)).to(device)
    optimizer = torch.optim.AdamW(model.parameters())
    scaler = torch.amp.GradScaler(device, init_scale=4.0, enabled=mixed_precision)
    losses = []
    for _ in range(3):
        with torch.autocast(device, enabled=mixed_precision):
            loss = F.cross_entropy(model(inputs), torch.arange(4, device=device) % 2)
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        losses.append(loss.item())
    torch.save(copy.deepcopy(model).state_dict(), file := io.BytesIO())
    assert torch.load(io.BytesIO(file.getvalue()))["0.weight"].device.type == device
    return losses


@pytest.mark.parametrize(("mixed_precision", "tolerance"), [(False, 1e-5), (True, 1e-2)])
def test_a_model_trains_as_on_the_cpu(mixed_precision: bool, tolerance: float, gpu: Runner, tmp_path: Path) -> None:
    on_gpu = gpu.call(train, "cuda", mixed_precision, cwd=tmp_path)
    on_cpu = gpu.call(train, "cpu", False, cwd=tmp_path)
    assert on_gpu.value == pytest.approx(on_cpu.value, rel=tolerance)
    assert on_gpu.backward_kernels > 0 == on_cpu.backward_kernels


def draw() -> None:
    torch.manual_seed(0)
    host_state, state = torch.get_rng_state(), torch.cuda.get_rng_state(1)
    first = F.dropout(ones(64, device="cuda:1"))
    assert not torch.equal(first, F.dropout(ones(64, device="cuda:1")))
    assert torch.equal(host_state, torch.get_rng_state()) and torch.equal(state, torch.cuda.get_rng_state(0))
    torch.cuda.set_rng_state(state, 1)
    assert torch.equal(first, F.dropout(ones(64, device="cuda:1")))


def test_each_device_has_its_own_generator(gpu: Runner, tmp_path: Path) -> None:
    assert gpu.call(draw, cwd=tmp_path, gpus=2).value is None


def count_gpus() -> list[int]:
    was_initialized, count = is_gpu_driver_initialized(), torch.cuda.device_count()
    torch.cuda.is_available()
    os.environ["CUDA_VISIBLE_DEVICES"] = "0"  # too late
    return [was_initialized, is_gpu_driver_initialized(), count, torch._C._cuda_getDeviceCount()]


@pytest.mark.parametrize(("visible", "count"), [(None, 3), ("2,0", 2), ("1,7,0", 1), ("", 0)])
def test_the_driver_reads_the_visible_gpus_once(visible: str | None, count: int, gpu: Runner, tmp_path: Path) -> None:
    env = WITHOUT_NVML | ({} if visible is None else {"CUDA_VISIBLE_DEVICES": visible})
    assert gpu.call(count_gpus, cwd=tmp_path, gpus=3, env=env).value == [False, True, count, count]


# --- Mistakes that CUDA rejects --------------------------------------------------------------------


def all_reduce(tensor: torch.Tensor) -> None:
    dist.init_process_group("nccl", rank=0, world_size=1, store=dist.HashStore())
    dist.all_reduce(ones())
    dist.all_reduce(tensor)


def read_freed_storage() -> None:
    tensor = ones()
    tensor.untyped_storage().resize_(0)
    tensor.sum()


ERRORS: dict[str, tuple[Callable[[], object], str]] = {
    "CPU scalar": (lambda: ones() + torch.tensor(1.0), ""),
    "CPU indices": (lambda: ones()[torch.tensor([0, 1])], ""),
    "CPU operand": (lambda: ones() + torch.ones(4), "on the same device"),
    "CPU tensor in a list": (lambda: torch.cat([ones(), torch.ones(4)]), "on the same device"),
    "two GPUs": (lambda: ones() + ones(device="cuda:1"), "on the same device"),
    "missing GPU": (lambda: ones(device="cuda:2"), "invalid device ordinal"),
    "numpy": (lambda: ones().numpy(), "can't convert cuda:0 device type tensor"),
    "CPU generator": (lambda: ones().normal_(generator=torch.Generator()), "Expected a 'cuda' device type"),
    "GPU generator": (lambda: torch.ones(4).normal_(generator=torch.Generator("cuda")), "Expected a 'cpu' device type"),
    "integer product": (lambda: ones(2, 2).long() @ ones(2, 2).long(), "not implemented for 'Long'"),
    "freed storage": (read_freed_storage, "illegal memory access"),
    "NCCL on the CPU": (lambda: all_reduce(torch.ones(4)), "No backend type associated with device type cpu"),
    "NCCL with int16": (lambda: all_reduce(ones().short()), "not supported for NCCL"),
    "NCCL with gaps": (lambda: all_reduce(ones()[::2]), "must be contiguous"),
}
"""Programs and their errors. The first two are correct."""


def run_program(name: str) -> None:
    ERRORS[name][0]()


@pytest.mark.parametrize("name", ERRORS)
def test_it_raises_the_errors_of_cuda(name: str, gpu: Runner, tmp_path: Path) -> None:
    result, expected = gpu.call(run_program, name, cwd=tmp_path, gpus=2), ERRORS[name][1]
    assert expected in result.error and result.code == bool(expected), result.output


def use_in_fork(initializes: bool) -> int:
    if initializes:
        torch.cuda.is_available()
    if pid := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    try:
        ones()
    except RuntimeError:
        os._exit(1)
    os._exit(0)


@pytest.mark.parametrize("initializes", [True, False])
def test_a_fork_of_an_initialized_process_has_no_gpu(initializes: bool, gpu: Runner, tmp_path: Path) -> None:
    assert gpu.call(use_in_fork, initializes, cwd=tmp_path, env=WITHOUT_NVML).value == initializes


def dereference() -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    tensor = ones()
    ctypes.string_at(tensor.data_ptr(), 4)


def test_the_host_cannot_read_a_device_pointer(gpu: Runner, tmp_path: Path) -> None:
    assert -gpu.call(dereference, cwd=tmp_path).code in (signal.SIGSEGV, signal.SIGBUS)


def read_too_early() -> None:
    assert torch.empty(4, device="cuda").isnan().all()
    on_host = ones().to("cpu", non_blocking=True)
    assert on_host.isnan().all()
    torch.cuda.Stream().synchronize()
    assert on_host.isnan().all()
    torch.cuda.current_stream().synchronize()
    assert on_host.tolist() == [1.0] * 4


def test_memory_reads_as_nan_until_it_is_written(gpu: Runner, tmp_path: Path) -> None:
    assert gpu.call(read_too_early, cwd=tmp_path).value is None


# --- Nondeterministic kernels ----------------------------------------------------------------------


def use_nondeterministic_kernel(where: str, warn_only: bool) -> list[str]:
    torch.use_deterministic_algorithms(True, warn_only=warn_only)
    logits, labels = ones(2, 3, 4).requires_grad_(), ones(2, 4).long()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        F.cross_entropy(logits, labels, reduction="mean" if where == "forward" else "none")
        if where == "backward":
            F.adaptive_avg_pool2d(logits, 3).sum().backward()
    return [f"{warning.category.__name__}: {warning.message}" for warning in caught]


@pytest.mark.parametrize(
    ("where", "kernel"),
    [("forward", "nll_loss2d_forward_out_cuda_template"), ("backward", "adaptive_avg_pool2d_backward_cuda")],
)
def test_a_nondeterministic_kernel_raises_or_warns(where: str, kernel: str, gpu: Runner, tmp_path: Path) -> None:
    message = f"{kernel} does not have a deterministic implementation"
    error = gpu.call(use_nondeterministic_kernel, where, False, cwd=tmp_path).error
    assert error.startswith(f"RuntimeError: {message}")
    (warning,) = gpu.call(use_nondeterministic_kernel, where, True, cwd=tmp_path).value
    assert warning.startswith(f"UserWarning: {message}")


# --- Streams ---------------------------------------------------------------------------------------


def use_side_stream(omitted: str) -> None:
    main, side = torch.cuda.current_stream(), torch.cuda.Stream()
    source, pinned = ones(), torch.ones(4).pin_memory()
    if omitted != "wait before":
        side.wait_stream(main)
    with torch.cuda.stream(side):
        result = source * pinned.to("cuda", non_blocking=True)
    if omitted != "record_stream":
        source.record_stream(side)
    del source
    if omitted != "wait after":
        main.wait_stream(side)
    result.record_stream(main)
    result.add_(1)
    if omitted != "synchronize":
        side.synchronize()
    pinned.zero_()
    torch.cuda.synchronize()


def reuse_side_stream_memory(waits: bool) -> None:
    main, side = torch.cuda.current_stream(), torch.cuda.Stream()
    with torch.cuda.stream(side):
        result = torch.ones(4, device="cuda")
    main.wait_stream(side)
    result.sum()
    del result
    if waits:
        side.wait_stream(main)
    with torch.cuda.stream(side):
        torch.zeros(4, device="cuda")


@pytest.mark.parametrize("waits", [True, False])
def test_a_stream_must_wait_before_it_reuses_freed_memory(waits: bool, gpu: Runner, tmp_path: Path) -> None:
    assert gpu.call(reuse_side_stream_memory, waits, cwd=tmp_path).value is None
    assert ["is reused" in hazard.message for hazard in gpu.take_hazards()] == ([] if waits else [True])


@pytest.mark.parametrize(
    ("omitted", "message"),
    [
        ("wait before", "data race: aten::mul reads on stream 1 of cuda:0 what aten::fill_ writes on stream 0"),
        ("wait after", "data race: aten::add_ writes on stream 0 of cuda:0 what an earlier kernel writes on stream 1"),
        ("record_stream", "missing record_stream: memory of stream 0 of cuda:0 was freed while aten::mul reads"),
        ("synchronize", "pinned memory was overwritten"),
    ],
)
def test_a_missing_synchronization_is_a_hazard(omitted: str, message: str, gpu: Runner, tmp_path: Path) -> None:
    assert gpu.call(use_side_stream, omitted, cwd=tmp_path).value is None
    (hazard,) = gpu.take_hazards()
    assert hazard.message.startswith(message) and "in use_side_stream" in hazard.stack


def test_correct_use_of_streams_is_no_hazard(gpu: Runner, tmp_path: Path) -> None:
    assert gpu.call(use_side_stream, "nothing", cwd=tmp_path).value is None
    assert not gpu.take_hazards()


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="the plugin fails this test, which asserts nothing")
def test_a_hazard_fails_the_test(gpu: Runner, tmp_path: Path) -> None:
    gpu.call(use_side_stream, "wait before", cwd=tmp_path)


def count_waits() -> dict[str, list[int]]:
    tensor = ones()

    def read_in_thread() -> None:
        thread = threading.Thread(target=tensor.cpu)
        thread.start()
        thread.join(60.0)

    actions = {
        "arithmetic": lambda: (tensor * 2).sum(),
        "non-blocking copy": lambda: tensor.to("cpu", non_blocking=True),
        "query": torch.cuda.current_stream().query,
        "item": lambda: tensor[0].item(),
        "mask": lambda: tensor[tensor > 0],
        "copy from the host": lambda: torch.ones(4).cuda(),
        "synchronize": torch.cuda.synchronize,
        "other thread": read_in_thread,
    }
    waits = {}
    for name, action in actions.items():
        before = counters()
        action()
        after = counters()
        waits[name] = [after.host_waits - before.host_waits, after.thread_host_waits - before.thread_host_waits]
    return waits


def test_it_counts_the_waits_of_the_host(gpu: Runner, tmp_path: Path) -> None:
    expected = {name: [0, 0] for name in ("arithmetic", "non-blocking copy", "query")}
    expected |= {name: [1, 1] for name in ("item", "mask", "copy from the host", "synchronize")}
    assert gpu.call(count_waits, cwd=tmp_path).value == expected | {"other thread": [1, 0]}


# --- Availability ----------------------------------------------------------------------------------


@pytest.mark.parametrize(("hip", "reason"), [("7.0", "needs a CPU or CUDA build"), (None, "needs a C++20 compiler")])
def test_it_says_why_it_cannot_run(
    hip: str | None, reason: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "version.py").write_text(f"__version__ = '2.13.0'\nhip = {hip!r}\n")
    monkeypatch.setattr(build, "_torch_dir", lambda: tmp_path)
    monkeypatch.setenv("CXX", str(tmp_path / "missing"))
    assert reason in build.unavailable_reason()


def test_it_keeps_the_driver_of_a_real_gpu_from_being_loaded(gpu: Runner, tmp_path: Path) -> None:
    driver = tmp_path / "libcuda.so.1"
    compiler = os.environ.get("CXX", "c++")
    subprocess.run([compiler, "-shared", "-x", "c++", os.devnull, "-o", driver], check=True)
    library_path = os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("LD_LIBRARY_PATH")]))
    env = os.environ | gpu.environment() | {"LD_LIBRARY_PATH": library_path}
    code = "import torch; torch.ones(1).cuda(); print(open('/proc/self/maps').read())"
    libraries = subprocess.check_output([sys.executable, "-c", code], env=env, text=True)
    assert "simgpu.so" in libraries and str(driver) not in libraries


def time_between_events() -> list[float]:
    start, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
    before = time.perf_counter()
    start.record()
    inner_start = time.perf_counter()
    ones().sum().item()  # this wait precedes the second event
    inner_s = time.perf_counter() - inner_start
    end.record()
    with pytest.raises(RuntimeError, match="must be completed"):
        start.elapsed_time(end)
    end.synchronize()
    return [inner_s, start.elapsed_time(end) / 1e3, time.perf_counter() - before]


def test_events_have_a_time_once_the_host_has_waited_for_them(gpu: Runner, tmp_path: Path) -> None:
    inner_s, measured_s, outer_s = gpu.call(time_between_events, cwd=tmp_path).value
    assert inner_s <= measured_s <= outer_s
