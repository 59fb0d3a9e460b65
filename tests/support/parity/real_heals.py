"""Generated programs on two real groups, one of which is killed and heals."""

import dataclasses
import json
import tempfile
import zlib
from pathlib import Path

import forked

from outlast.audit import audit
from outlast.core.events import read_events
from parity.checks import check_parity
from parity.frontend_trainer import flags
from parity.programs import Program
from parity.traces import FINAL, assert_same


def check_with_a_kill(program: Program) -> None:
    """Assert that every incarnation of every group reproduces the run of a single process bitwise."""
    if program.frontend == "trainer" and program.microbatches == 1:  # it needs a microbatch for each group
        program = dataclasses.replace(program, microbatches=2)
    choice = zlib.crc32(program.to_json().encode())
    with tempfile.TemporaryDirectory(prefix="outlast-parity-") as name:
        folder = Path(name)
        reference = check_parity(program, folder)
        program = dataclasses.replace(program, folds=choice // 4 % 2 > 0)
        target = ["-m", "parity.launched"]
        if program.frontend == "trainer":
            target = ["--trainer=parity.launched:LaunchedTrainer", *flags(program)]
        done = forked.outlast(
            "launch",
            *target,
            f"--run-dir={folder / 'run'}",
            "--groups=2",
            "--fault_tolerance.min_replica_size=2",  # the survivor waits, so the heal needs no timing
            cwd=folder,
            server=forked.FRAMEWORKS,  # a program of any front end may use a scheduler of transformers
            PARITY_PROGRAM=program.to_json(),
            PARITY_FOLDER=name,
            PARITY_VICTIM=str(choice % 2),
            PARITY_KILL_PLACE=("microbatch", "update")[choice // 2 % 2],
        )
        output = done.stdout + done.stderr
        assert done.returncode == 0, output
        for file in sorted(folder.glob("*.json")):
            written = json.loads(file.read_text())
            assert_same(written["trace"], reference.trace(written["step"]), f"identity: {file.stem}")
        events = read_events(folder / "run")
        verdict = audit(events)
        assert verdict.finished and not verdict.broken, verdict.broken
        assert any(e["kind"] == "heal" for e in events) and any(folder.glob(f"healed-*-{FINAL}.json")), output
