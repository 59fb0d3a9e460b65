"""`outlast rehearse` on real programs."""

import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from cases import in_full
from forked import Forked, outlast
from paths import PROGRAMS_DIR
from replays import files_of
from runs import command_line, eventually, settings

from outlast.tools.rehearse.original import compare_steps, read_records
from outlast.tools.rehearse.request import RehearsalRequest

LOOP = PROGRAMS_DIR / "rehearsed_loop.py"
PORTS = PROGRAMS_DIR / "rehearsed_ports.py"
RECORDER = """
from outlast.tools.rehearse import recording
recording.seed_all(0)  # as the launcher does
recording.tie_randomness(16)
recording.StepRecorder(recording.RehearsalRequest(".", [], False, 6))
"""


@pytest.fixture
def home(tmp_path: Path) -> Path:
    """A working directory with an earlier output, beside an empty directory for temporary files."""
    for name in ("home", "tmp"):
        (tmp_path / name).mkdir()
    (tmp_path / "home/last.pt").write_text("the user's")
    return tmp_path / "home"


def rehearse(home: Path, *args: str | Path, code: int = 0, **env: str) -> dict:
    """Run a rehearsal, check that it changes and leaves no file, and return its report."""
    before, scratch = files_of(home), home.with_name("tmp")
    done = outlast("rehearse", *args[:1], "--json", "--groups=2", *args[1:], cwd=home, TMPDIR=str(scratch), **env)
    assert done.returncode == code, done.stdout + done.stderr
    assert files_of(home) == before and not [*scratch.glob("outlast-rehearse*")]
    return json.loads(done.stdout)


@pytest.mark.parametrize("microbatch_s", ["0", *in_full("2")])
def test_a_loop_is_identical_and_contacts_nothing(home: Path, microbatch_s: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        others = [f"--lighthouse={address}", "--ray", address, "--with-others", f"--bucket={home}/bucket"]
        outputs = [f"--alerts.to=http://{address}", f"--checkpoint.store={home}/store", "--run-dir=run"]
        flags = ["--steps=6", "--allow-network", *others, *outputs]
        # The script has a store of its own, which the sandbox for files wouldn't protect.
        bucket = dict.fromkeys(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), "secret")
        bucket |= {"AWS_ENDPOINT_URL": f"http://{address}", "AWS_EC2_METADATA_DISABLED": "true"}
        report = rehearse(home, LOOP, *flags, "--", home, MICROBATCH_S=microbatch_s, STORE="s3://bucket/run", **bucket)
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()
    assert (report["verdict"], report["step"], report["warnings"]) == ("identical", 6, [])
    assert [report["faults"][name]["step"] for name in ("kill", "stop", "resume")] == [3, 4, 4]
    assert {"AdamW", "best_loss"} < {*report["saved"]}
    assert (report["costs"]["working_groups"], report["costs"]["throughput_without_one"]) == (2, 0.5)


@pytest.mark.parametrize(
    ("bug", "verdict", "differing", "text"),
    [
        ("iterator", "failed", [], "counter (holds an iterator)"),
        *in_full(
            ("launch", "different", ["model.0.weight"], "seed every generator"),
            ("average", "different", ["average"], "restarted process lacks"),
            ("environment", "failed", [], "after healing"),
            ("unseeded", "failed", [], "a private RNG"),
        ),
    ],
)
def test_a_broken_loop_is_explained(home: Path, bug: str, verdict: str, differing: list[str], text: str) -> None:
    report = rehearse(home, LOOP, "--steps=6", "--", home, bug, code=1)
    assert (report["verdict"], report["differing"]) == (verdict, differing) and text in json.dumps(report)


def test_one_group_restarts_at_the_end_of_a_shortened_epoch(home: Path) -> None:
    report = rehearse(
        home, PORTS, "--groups=1", "--steps=6", "--allow-change=lost_values", "--", "loop", "iterator", code=1
    )
    assert (report["verdict"], report["step"], report["faults"]["restart"]["step"]) == ("different", 5, 3)
    assert (report["coverage"]["epoch_ends"], report["coverage"]["total_steps"]) == ([2, 4, 6], 80)
    assert "levels couldn't be stored" in " ".join(report["notices"])


def test_a_script_that_needs_whole_epochs_gets_them(home: Path) -> None:
    report = rehearse(home, PORTS, "--steps=6", "--", "loop", "whole")
    assert (report["coverage"]["epoch_ends"], len(report["coverage"]["clock_readings"])) == ([], 1)


@pytest.mark.parametrize(
    ("words", "verdict", "text"),
    [
        ("loop", "identical", "6 optimizer steps match"),
        *in_full(
            ("lightning", "identical", "6 optimizer steps match"),
            ("transformers", "different", "the gradient's norm before clipping"),
        ),  # outlast averages T5's mean loss
    ],
)
def test_a_port_is_compared_with_its_original(home: Path, words: str, verdict: str, text: str) -> None:
    (original := home / "train_old.py").write_text(PORTS.read_text())
    code = int(verdict == "different")
    report = rehearse(home, PORTS, "--steps=6", "--original", original, "--", words, code=code)
    assert report["verdict"] == verdict and text in report["original"]["reason"], report
    assert (report["coverage"]["epoch_ends"][:2], report["faults"]["stop"]["step"]) == ([2, 4], 4)
    assert ("returns a mean loss" in " ".join(report["warnings"])) == (words == "transformers")
    assert report["costs"]["repeated_passes"] == (words == "lightning")


@pytest.mark.parametrize(
    ("variant", "verdict", "text"),
    [
        ("twice", "different", "Its norm is 0.5 times the original's"),
        ("scheduler", "different", "0 for the scheduler's last_epoch, and the original 1"),
        ("clamp", "different", "from the original's, which has moved"),
        ("draws", "inconclusive", "also differ in their random draws"),
        ("split", "identical", "6 optimizer steps match"),
    ],
)
def test_a_mistake_in_a_port_is_named(tmp_path: Path, variant: str, verdict: str, text: str) -> None:
    records = []
    for name in ("train_old", "train"):
        (directory := tmp_path / name).mkdir()
        (script := directory / f"{name}.py").write_text(RECORDER + PORTS.read_text())
        code = Forked([str(script), "loop", variant], log := directory / "log", None, os.environ, directory).wait(300)
        assert code == 143, log.read_text()
        records.append(read_records(RehearsalRequest(str(directory), [], False, 6)))
    found = compare_steps(*records, "")
    assert found.verdict == verdict and text in found.reason, found


def test_a_short_program_is_rejected(home: Path) -> None:
    done = outlast("rehearse", LOOP, "--groups=2", "--", home, "early", cwd=home)
    assert done.returncode == 2 and "the program ends after step 3" in done.stderr


def test_semi_synchronous_training_is_consistent(home: Path) -> None:
    flags = ["--fault_tolerance.semi_sync_method=diloco", "--fault_tolerance.sync_steps=2"]
    report = rehearse(home, LOOP, "--steps=6", *flags, "--", home)
    assert report["verdict"] == "consistent" and all(report["faults"].values())


@pytest.mark.parametrize(("lr", "code", "verdict"), [(0.1, 0, "consistent"), (0.0, 1, "failed")])
def test_fragments_survive_the_stop_and_weights_must_change(home: Path, lr: float, code: int, verdict: str) -> None:
    script = home / "fragments.py"
    script.write_text(f"""import torch, outlast
model = torch.nn.ModuleList(torch.nn.Linear(2, 2) for _ in range(2))
optimizer = torch.optim.SGD(model.parameters(), {lr})
with outlast.run("run", model, optimizer, steps=100) as run:
    for step in run:
        for _ in step:
            model[1](model[0](torch.randn(4, 2))).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
""")
    flags = ["semi_sync_method=local_sgd", "sync_steps=4", "num_fragments=2"]
    report = rehearse(home, script, "--data-parallel=2", *(f"--fault_tolerance.{flag}" for flag in flags), code=code)
    assert report["verdict"] == verdict and ("No round has changed" in report["reason"]) == bool(code)


def test_the_built_in_trainer_with_sharded_groups(home: Path) -> None:
    assert rehearse(home, "--ranks-per-group=2", *settings())["verdict"] == "identical"


@pytest.mark.parametrize("framework", ["transformers", *in_full("lightning")])
def test_an_unmodified_module(home: Path, framework: str) -> None:
    preload = {"transformers": "transformers.trainer,transformers.models.gpt2.modeling_gpt2", "lightning": "lightning"}
    report = rehearse(home, "--module=replayed_frameworks", "--", framework, OUTLAST_PRELOAD=preload[framework])
    assert report["verdict"] == "identical"


@pytest.mark.timing  # the processes have 2 s to exit
def test_ctrl_c_leaves_no_process_and_no_file(home: Path) -> None:
    scratch = home.with_name("tmp")
    command = [sys.executable, "-m", "outlast.cli", "rehearse", LOOP, "--groups=2", "--", home]
    process = subprocess.Popen(command, cwd=home, env=os.environ | {"TMPDIR": str(scratch), "MICROBATCH_S": "60"})
    try:
        files = lambda: scratch.glob("*/launch/run/events/g*")  # noqa: E731
        eventually(lambda: sum('"plan"' in file.read_text() for file in files()) == 2, "the first step")
        started = [child.pid for child in psutil.Process(process.pid).children(recursive=True)]
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 143
    finally:
        process.kill()
    assert len(started) > 4 and not [*scratch.iterdir()]
    eventually(lambda: not any(any(command_line(pid)) for pid in started), "their exit", timeout_s=2)
