"""Runs the test workloads on each core and each GPU, and then on all cores of a kind together."""

import os
from collections.abc import Callable
from functools import partial

import torch

from outlast.config.settings import TrainingSettings
from outlast.core.parallel.devices import set_numerics, set_thread_device
from outlast.tools.healthcheck.cpu_topology import core_kinds
from outlast.tools.healthcheck.results import MULTI_CORE, CheckResult, Component, WorkerFailure
from outlast.tools.healthcheck.worker_processes import run_in_forks
from outlast.tools.healthcheck.workload import check_memory, make_workloads, repeat_workloads
from outlast.utils.host.cpu_cores import usable_cores
from outlast.utils.host.memory import available_memory

MAX_MEMORY_FRACTION = 0.75
"""The maximum fraction of free memory to test, leaving some for other processes."""
COMPUTE_SHARE, MEMORY_SHARE, MULTI_CORE_SHARE = 0.5, 0.25, 0.25
"""The fractions of the time spent on per-device computation, memory tests and multi-core computation."""
GRACE_PERIOD_S = 120.0
"""Seconds beyond the requested duration before a test times out, which allows for a busy host."""


def check_all_devices(seconds: float, max_memory: float) -> dict[Component, CheckResult | WorkerFailure]:
    """Test every core and GPU in forks of this process, which must not have started any thread.

    Args:
        seconds: The approximate total duration.
        max_memory: The maximum number of bytes to test on the host and on each GPU.
    """
    limit_s = seconds + GRACE_PERIOD_S
    cores = sorted(os.sched_getaffinity(0))
    memory = int(min(max_memory, MAX_MEMORY_FRACTION * available_memory())) // len(cores)
    kinds = core_kinds(cores)
    jobs: dict[Component, Callable[[], CheckResult]] = {
        Component("core", kind, (core,)): partial(_check_core, core, seconds, memory) for core, kind in kinds.items()
    }
    gpus = run_in_forks({"": _gpu_kinds}, limit_s)[""]  # in a child process, because CUDA doesn't survive a fork
    for number, kind in enumerate([] if isinstance(gpus, WorkerFailure) else gpus):
        jobs[Component("GPU", kind, (number,))] = partial(_check_gpu, number, seconds, max_memory)
    outcomes = run_in_forks(jobs, limit_s)
    if isinstance(gpus, WorkerFailure):
        outcomes[Component("GPU", "", (0,))] = gpus
    cores_by_kind = [(kind, tuple(core for core in cores if kinds[core] == kind)) for kind in sorted({*kinds.values()})]
    multi_core_jobs = {
        Component(MULTI_CORE, kind, kind_cores): partial(_check_cores_together, kind_cores, seconds)
        for kind, kind_cores in cores_by_kind
        if len(kind_cores) > 1
    }
    return outcomes | run_in_forks(multi_core_jobs, limit_s)


def _check_core(core: int, seconds: float, memory: int) -> CheckResult:
    os.sched_setaffinity(0, {core})
    torch.set_num_threads(1)
    cpu = torch.device("cpu")
    return CheckResult(
        repeat_workloads(make_workloads(cpu, 512), COMPUTE_SHARE * seconds),
        check_memory(cpu, memory, MEMORY_SHARE * seconds),
    )


def _check_cores_together(cores: tuple[int, ...], seconds: float) -> CheckResult:
    os.sched_setaffinity(0, cores)
    torch.set_num_threads(usable_cores())
    return CheckResult(repeat_workloads(make_workloads(torch.device("cpu"), 1024), MULTI_CORE_SHARE * seconds))


def _gpu_kinds() -> list[str]:
    gpus = map(torch.cuda.get_device_properties, range(torch.cuda.device_count()))
    return [f"{gpu.name}, {gpu.multi_processor_count} processors" for gpu in gpus]


def _check_gpu(number: int, seconds: float, max_memory: float) -> CheckResult:
    set_numerics(TrainingSettings())
    device = torch.device("cuda", number)
    set_thread_device(device)
    results = repeat_workloads(make_workloads(device, 4096), COMPUTE_SHARE * seconds)
    torch.cuda.empty_cache()
    free, _ = torch.cuda.mem_get_info(device)
    return CheckResult(
        results, check_memory(device, int(min(max_memory, MAX_MEMORY_FRACTION * free)), MEMORY_SHARE * seconds)
    )
