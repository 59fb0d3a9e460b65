"""What a script gives its loggers, or keeps in a temporary directory, is complete after kills, stops and moves."""

import csv
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from forked import outlast
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from tracker_services import shown_steps, wandb_service

from outlast.errors import EXIT_OK, EXIT_STOPPED
from tests.system.programs.loops.test_launch import OPTIONS, write

STEPS = [*range(1, 31)]
FAULTS = """
def log_and_fail(step):
    log(step)
    for due, number in {7: "KILL", 11: "TERM", 15: "KILL", 21: "TERM", 26: "KILL"}.items():
        marker = f"{os.environ['FAULTS']}/fault-{due}"
        if step == due and os.path.exists(marker):
            subprocess.run(["rm", marker])  # so that it isn't one of the run's files
            os.kill(os.getpid(), getattr(signal, f"SIG{number}"))
"""
LOOPS = {
    "unchanged": """
step = 0
for epoch in range(5):
    for x in loader:
        update(x)
        step += 1
        log_and_fail(step)
""",
    "ported": """
import outlast
with outlast.run("run", model, optimizer, steps=30) as run:
    for step in run:
        for _ in step:
            model(torch.randn(4, 4)).square().mean().backward()
        optimizer.step(), optimizer.zero_grad()
        log_and_fail(int(step))
""",
}
pytestmark = pytest.mark.parametrize("loop", LOOPS)


def train(directory: Path, loop: str, setup: str, ending: str, **env: str) -> list[Path]:
    """Train through a kill, a stop, a kill, a stop that empties the disk, and a kill. Return the two final copies."""
    host = directory / "host"
    temporary = directory / "tmp"
    write(directory, f"import subprocess, tempfile, time\n{setup}{FAULTS}{LOOPS[loop]}{ending}")
    for step in (7, 11, 15, 21, 26):
        (directory / f"fault-{step}").touch()
    words = ("launch", "../train.py", "--run-dir=run", *OPTIONS, f"--checkpoint.store={directory}/store")
    for is_empty, code in ((True, EXIT_STOPPED), (False, EXIT_STOPPED), (True, EXIT_OK)):
        for each in (host, temporary) if is_empty else ():
            shutil.rmtree(each, ignore_errors=True)
            each.mkdir()
        done = outlast(*words, cwd=host, FAULTS=str(directory), TMPDIR=str(temporary), **env)
        print(output := done.stdout + done.stderr)
        assert done.returncode == code and "warning:" not in output and "Traceback" not in output
    assert not [*directory.glob("fault-*")]
    assert outlast("download", directory / "store", directory / "download").returncode == EXIT_OK
    return [host, directory / "download"]


def written_steps(directory: Path, tag: str) -> list[int]:
    """Return the steps in a directory's event files. TensorBoard's default reader would hide repetitions."""
    return [event.step for event in EventAccumulator(str(directory)).Reload().Scalars(tag)]


@pytest.mark.parametrize("log_dir", ["", "f'runs/{time.time_ns()}'"], ids=["default", "timestamp"])
@pytest.mark.parametrize("library", ["torch.utils.tensorboard", "tensorboardX"])
def test_tensorboard_has_each_step_once(tmp_path: Path, loop: str, library: str, log_dir: str) -> None:
    pytest.importorskip(library)
    setup = f"""
from {library} import SummaryWriter
writer = SummaryWriter({log_dir})
writer.add_scalar("loss", 9.0, 0)
def log(step):
    writer.add_scalar("loss", 1.0, step)
    if step % 6 == 0:
        writer.add_scalar("accuracy", 1.0, step // 6)
"""
    for copy in train(tmp_path, loop, setup, "writer.close()"):
        # The script's variables may have a timestamp, which therefore needs a link.
        (directory,) = (each for each in copy.glob("runs/*") if not (log_dir and each.is_symlink()))
        assert shown_steps(directory) == {".": {"loss": [0, *STEPS], "accuracy": [1, 2, 3, 4, 5]}}
        assert written_steps(directory, "loss") == [0, *STEPS]


@pytest.mark.parametrize("baseline", ["", "fabric.log('loss', 9.0, 0)"], ids=["lazy", "used"])
def test_fabrics_loggers_have_each_row_once(tmp_path: Path, loop: str, baseline: str) -> None:
    setup = f"""
from lightning.fabric import Fabric, loggers
own = [loggers.CSVLogger("csv", flush_logs_every_n_steps=25), loggers.TensorBoardLogger("board")]
fabric = Fabric(accelerator="cpu", devices=1, loggers=own + [loggers.CSVLogger("often", flush_logs_every_n_steps=5)])
del own
{baseline}
def log(step):
    fabric.log_dict({{"loss": 1.0}} | ({{"late": 2.0}} if step > 13 else {{}}), step)
"""
    expected = [0] * bool(baseline) + STEPS
    for copy in train(tmp_path, loop, setup, "for each in fabric.loggers: each.finalize('success')"):
        for name in ("csv", "often"):
            (file,) = copy.glob(f"{name}/*/*/*")
            assert [int(row["step"]) for row in csv.DictReader(file.read_text().splitlines())] == expected
        (version,) = copy.glob("board/*/*")
        assert written_steps(version, "loss") == expected


@pytest.mark.parametrize("arguments", ["", ", step=2 * step"], ids=["counted", "given"])
def test_an_offline_wandb_run_keeps_its_files_and_history(tmp_path: Path, loop: str, arguments: str) -> None:
    setup = f"""
import wandb
tracker = wandb.init(project="tests")
wandb.log({{"step": 0}})
def log(step):
    assert tracker.step == {"max(2 * step - 2, 1)" if arguments else "step"}
    wandb.log({{"step": step}}{arguments})
    if step == 3:
        torch.save(torch.ones(1), f"{{tracker.dir}}/best.pt")
        tracker.summary["best"] = 3
"""
    ending = "assert torch.load(f'{tracker.dir}/best.pt') and tracker.summary['best'] == 3\nwandb.finish()"
    with wandb_service() as service:
        copies = train(tmp_path, loop, setup, ending, **service.env(tmp_path) | {"WANDB_MODE": "offline"})
    for copy in copies:
        assert len([*copy.glob("wandb/offline-*")]) == len([*copy.glob("wandb/offline-*/files/best.pt")]) == 1
        with wandb_service() as service:
            command = [sys.executable, "-m", "wandb", "sync", "--yes"]
            subprocess.run(command, cwd=copy, env=os.environ | service.env(tmp_path), check=True, timeout=300)
        assert service.history("step") == [0, *STEPS] and json.loads(service.summary)["best"] == 3
        assert service.history("_step") == [step * (2 if arguments else 1) for step in (0, *STEPS)]


def test_results_in_temporary_places_are_there_at_the_end(tmp_path: Path, loop: str) -> None:
    setup = """
import pickle
tempfile.tempdir = os.environ["TMPDIR"]  # the tests' fork server has chosen one already
kept, deleting = tempfile.mkdtemp(), tempfile.TemporaryDirectory()
named = tempfile.NamedTemporaryFile(suffix=".pt")
assert os.listdir(kept) == os.listdir(deleting.name) == [] and not os.path.getsize(named.name)
with open(f"{kept}/credentials", "w") as file:
    file.write("not for the store")
paths = [f"{kept}/best.pt", f"{deleting.name}/best.pt", named.name]
late = None
def log(step):
    global late
    if step == 2:
        late = tempfile.TemporaryDirectory()
        with open(f"{kept}/best.pickle", "wb") as file, tempfile.NamedTemporaryFile(delete=False) as key:
            pickle.dump(bytes(1 << 20), file)
            key.write(b"not for the store")
        paths.extend([f"{tempfile.mkdtemp()}/best.pt", f"{late.name}/best.pt", tempfile.mkstemp()[1]])
    if step in (2, 6, 14):
        for path in paths:
            torch.save(torch.load(path) + [step] if step > 2 else [step], path)
        with open(f"{deleting.name}/scores", "a") as file:
            print(step, file=file)
"""
    ending = """
assert [torch.load(path) for path in paths] == [[2, 6, 14]] * 6
assert open(f"{deleting.name}/scores").read().split() == ["2", "6", "14"]
assert len(pickle.load(open(f"{kept}/best.pickle", "rb"))) == 1 << 20
assert not any(os.stat(os.path.dirname(path)).st_mode & 0o077 for path in paths if path.endswith("/best.pt"))
late.cleanup()
"""
    train(tmp_path, loop, setup, ending)
    assert not any(file.is_file() and file.read_bytes() == b"not for the store" for file in tmp_path.glob("store/**/*"))


def test_a_path_with_a_later_starts_timestamp_stays_valid(tmp_path: Path, loop: str) -> None:
    setup = """
os.makedirs(out := f"out/{time.time_ns()}")
paths = []
def log(step):
    if step % 5 == 0:
        paths.append(f"{out}/{step}.pt")
        torch.save(step, paths[-1])
"""
    for copy in train(tmp_path, loop, setup, "assert [*map(torch.load, paths)] == [5, 10, 15, 20, 25, 30]"):
        (directory,) = (each for each in copy.glob("out/*") if not each.is_symlink())
        assert len([*directory.iterdir()]) == 6


def test_files_may_have_the_names_of_the_built_in_trainers(tmp_path: Path, loop: str) -> None:
    setup = """
from torch.utils.tensorboard import SummaryWriter
def log(step):
    with SummaryWriter("tensorboard") as writer, open("samples.md", "a") as file:
        writer.add_scalar("loss", 1.0, step)
        print(step, file=file)
"""
    for copy in train(tmp_path, loop, setup, ""):
        assert written_steps(copy / "tensorboard", "loss") == STEPS
        assert [*map(int, (copy / "samples.md").read_text().split())] == STEPS
