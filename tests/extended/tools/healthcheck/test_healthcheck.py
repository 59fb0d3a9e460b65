"""Tests that `outlast check` detects faulty hardware and passes healthy hardware of any kind."""

import json
import os
from pathlib import Path

from runs import Process

from outlast.errors import EXIT_CORRUPTION, EXIT_OK

QUICK = ("--seconds=1", "--memory=0.2")


def test_a_healthy_host_passes(tmp_path: Path) -> None:
    process = Process(tmp_path / "out", "check", *QUICK)
    code, output = process.end(), process.output()
    assert code == EXIT_OK and output.endswith(": no faults found\n"), output


def test_a_core_with_intermittent_matmul_errors_is_identified(tmp_path: Path) -> None:
    process = Process(tmp_path / "out", "--json", *QUICK, module="miscomputes")
    code, output = process.end(), process.output()
    assert code == EXIT_CORRUPTION, output
    found = json.loads(output)
    ((name, reasons),) = [(name, part["wrong"]) for name, part in found["parts"].items() if part["wrong"]]
    assert found["wrong"] and name == f"core {max(os.sched_getaffinity(0))}"
    assert len(reasons) == 1 and "matrix products in float32 gave a different result" in reasons[0]
