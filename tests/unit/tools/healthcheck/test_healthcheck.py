"""Tests that `outlast check` detects faulty hardware and passes healthy hardware of any kind."""

from collections import Counter
from pathlib import Path

import pytest
import torch

from outlast.errors import EXIT_CORRUPTION, EXIT_FAILED
from outlast.tools.healthcheck import devices
from outlast.tools.healthcheck.command import check_command
from outlast.tools.healthcheck.cpu_topology import core_kinds
from outlast.tools.healthcheck.results import MULTI_CORE, CheckResult, Component, MemoryResult, WorkerFailure
from outlast.tools.healthcheck.verdict import judge
from outlast.tools.healthcheck.workload import BLOCK, check_memory
from outlast.utils.host.memory import available_memory


def test_a_stuck_memory_bit_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    cpu = torch.device("cpu")
    assert check_memory(cpu, 2 * BLOCK, 0.1).wrong_bytes == 0
    write = torch.bitwise_not

    def stuck_bit(x: torch.Tensor, out: torch.Tensor) -> None:
        write(x, out=out)
        out[7] &= ~(1 << 33)  # a bit that is stuck at 0

    with monkeypatch.context() as m:
        m.setattr(torch, "bitwise_not", stuck_bit)
        found = check_memory(cpu, 2 * BLOCK, 1.0)
    assert found.num_bytes >= BLOCK and found.num_passes > 1 and found.wrong_bytes


# --- The verdict -----------------------------------------------------------------------------------


def make_result(bits: str, odd: int = 0, wrong_bytes: int = 0) -> CheckResult:
    """Return a result of 100 hashes, `odd` of which differ from `bits`."""
    results = Counter({bits: 100 - odd}) + Counter({"odd": odd})
    return CheckResult({"steps": results}, MemoryResult(10**9, 4, wrong_bytes))


def test_components_are_compared_with_themselves_and_then_with_their_kind() -> None:
    cores = [Component("core", "fast", (i,)) for i in range(4)]
    all_right = judge({core: make_result("a") for core in cores})
    assert not all_right.faulty and not all_right.unresponsive and not all_right.notes
    found = judge(
        {
            cores[0]: make_result("a", odd=2),
            cores[1]: make_result("a"),
            cores[2]: make_result("a"),
            cores[3]: make_result("b"),
        }
    )
    assert found.faulty == {
        cores[0]: ["2 of 100 steps gave a different result"],
        cores[3]: ["results consistently differ from cores 1-2 of the same kind"],
    }
    assert judge({cores[0]: make_result("a", wrong_bytes=3 * 10**6)}).faulty == {
        cores[0]: ["3 of 1,000 MB of memory didn't read back as written"]
    }
    assert judge({cores[0]: WorkerFailure("killed by SIGSEGV")}).unresponsive == {cores[0]: "killed by SIGSEGV"}


def test_without_a_majority_both_components_are_reported() -> None:
    one, other = (Component("GPU", "H200", (i,)) for i in range(2))
    assert judge({one: make_result("a"), other: make_result("b")}).faulty == {
        one: ["results consistently differ from GPU 1 of the same kind"],
        other: ["results consistently differ from GPU 0 of the same kind"],
    }


def test_cores_of_different_kinds_may_differ() -> None:
    found = {Component("core", "fast", (i,)): make_result("a") for i in range(4)}
    found |= {Component("core", "thrifty", (i,)): make_result("b") for i in range(4, 12)}
    verdict = judge(found)
    assert not verdict.faulty
    assert verdict.notes[0].startswith("cores 0-3 and cores 4-11 are of different kinds and round differently")


def test_the_verdict_is_printed_and_decides_the_exit_code(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for variable in ("MKL_CBWR", "OPENBLAS_NUM_THREADS"):
        monkeypatch.setenv(variable, "")  # the command sets them
    one, other, both = Component("core", "", (0,)), Component("core", "", (1,)), Component(MULTI_CORE, "", (0, 1))
    lost = {one: make_result("a"), other: WorkerFailure("killed by SIGKILL"), both: make_result("a")}
    for found, code, last in (
        (lost, EXIT_FAILED, "was not fully checked: core 1 returned no result"),
        (
            lost | {both: make_result("a", odd=1)},
            EXIT_CORRUPTION,
            "hardware fault: cores 0-1 together; train on another host",
        ),
    ):
        monkeypatch.setattr("outlast.tools.healthcheck.devices.check_all_devices", lambda *_, found=found: found)
        assert check_command([]) == code
        *rows, end = capsys.readouterr().out.splitlines()
        assert last in end
        assert [" ".join(row.split()) for row in rows[2:4]] == [
            "core 0 100 1.0 ok",
            "core 1 no result: killed by SIGKILL",
        ]


def test_each_core_and_gpu_is_tested_alone_and_cores_of_one_kind_together(monkeypatch: pytest.MonkeyPatch) -> None:
    scheduled = list[object]()
    monkeypatch.setattr("os.sched_getaffinity", lambda _: {0, 1, 2})
    monkeypatch.setattr(devices, "core_kinds", lambda _: {0: "fast", 1: "fast", 2: "thrifty"})
    monkeypatch.setattr(devices, "run_in_forks", lambda jobs, _: scheduled.extend(jobs) or {"": ["H200"]})
    devices.check_all_devices(1.0, 1.0)
    assert scheduled[1:] == [
        *(Component("core", kind, (core,)) for core, kind in enumerate(("fast", "fast", "thrifty"))),
        Component("GPU", "H200", (0,)),
        Component(MULTI_CORE, "fast", (0, 1)),
    ]


# --- System information ----------------------------------------------------------------------------


def test_cores_with_different_caches_are_of_different_kinds(tmp_path: Path) -> None:
    block = "processor\t: {}\nmodel name\t: One\ncpu MHz\t\t: {}00.0\n\n"
    (tmp_path / "proc").mkdir()
    (tmp_path / "proc/cpuinfo").write_text("".join(block.format(core, core) for core in range(3)))
    for core, size in enumerate(("2048K", "2048K", "4096K")):
        cache = tmp_path / f"sys/devices/system/cpu/cpu{core}/cache/index2"
        cache.mkdir(parents=True)
        for name, text in {"level": "2", "type": "Unified", "size": size}.items():
            (cache / name).write_text(text + "\n")
    kinds = core_kinds([0, 1, 2], tmp_path)
    assert kinds[0] == kinds[1] == "One\n2 Unified 2048K" != kinds[2]


@pytest.mark.parametrize(("limit", "free"), [("max", 8000 * 1024), ("5000000", 5000000 - 4000000 + 1500000)])
def test_free_memory_respects_the_container_limit(tmp_path: Path, limit: str, free: int) -> None:
    """The inactive page cache counts as free, because the kernel reclaims it on demand."""
    files = {
        "proc/meminfo": "MemTotal: 9000 kB\nMemAvailable: 8000 kB\n",
        "proc/self/mountinfo": "30 24 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw\n",
        "proc/self/cgroup": "0::/\n",
        "sys/fs/cgroup/memory.max": limit,
        "sys/fs/cgroup/memory.current": "4000000\n",
        "sys/fs/cgroup/memory.stat": "anon 2500000\ninactive_file 1500000\n",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert available_memory(tmp_path) == free
