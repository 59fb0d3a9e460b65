"""A launch without flags is the plain command, and the same command continues it."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from cases import in_release
from forked import FRAMEWORKS, outlast

from outlast.core.events import read_events
from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED
from outlast.programs.records.script_start import read_start

PRELUDE = """
import hashlib, os, signal
import torch
from torch import nn
from torch.utils.data import DataLoader

def report(*values):
    with open("result", "w") as file:
        file.write(repr(values))

def digest(model):
    return hashlib.sha256(repr([p.tolist() for p in model.parameters()]).encode()).hexdigest()

def stop_if_asked(step):
    if os.environ.get("STOP_AT") == str(step):
        os.kill(os.getpid(), signal.SIGTERM)

rows = torch.linspace(-1, 1, 96).view(24, 4)
"""
OWN_LOOP = """
torch.manual_seed(0)
model = nn.Sequential(nn.Dropout(0.2), nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step, x in enumerate(DataLoader(rows, 2, shuffle=True)):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
    print("step", step)
    stop_if_asked(step)
"""
THREADS_LOOP = OWN_LOOP + "report(digest(model), torch.get_num_threads())"
PRETRAINED_LOOP = """
import outlast

if "SEED" in os.environ:
    torch.manual_seed(int(os.environ["SEED"]))
model = nn.Linear(4, 1)
nn.init.ones_(model.weight), nn.init.zeros_(model.bias)  # so that only the order of the samples can differ
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with outlast.run("own", model, optimizer, data=DataLoader(rows, 2, shuffle=True), steps=12) as run:
    for step in run:
        for x in step:
            model(x).sin().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        stop_if_asked(int(step))
report(digest(model), torch.get_num_threads())
"""
LIGHTNING = """
import lightning

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 1)
        nn.init.ones_(self.layer.weight), nn.init.zeros_(self.layer.bias)

    def training_step(self, x):
        return self.layer(x).sin().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

trainer = lightning.Trainer(
    accelerator="cpu", devices=int(os.environ.get("DEVICES", 1)), max_epochs=1, logger=False,
    enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
)
trainer.fit(module := Module(), DataLoader(rows, 2, shuffle=True))
if trainer.is_global_zero:
    report(trainer.global_step, *(round(value, 5) for value in module.layer.weight.flatten().tolist()))
"""
FABRIC = """
import lightning

torch.manual_seed(0)
fabric = lightning.Fabric(accelerator="cpu", devices=2)
fabric.launch()
model = nn.Linear(4, 1)
model, optimizer = fabric.setup(model, torch.optim.SGD(model.parameters(), 0.1))
for step, x in enumerate(fabric.setup_dataloaders(DataLoader(rows, 2, shuffle=True)), 1):
    optimizer.zero_grad()
    fabric.backward(model(x).sin().mean())
    optimizer.step()
if fabric.is_global_zero:
    report(step, digest(model))
"""
MESH = """
import outlast
from torch.distributed.device_mesh import init_device_mesh

torch.distributed.init_process_group("gloo")
model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
mesh = init_device_mesh("cpu", (2,), mesh_dim_names=("dp",)) if "MESH" in os.environ else None
with outlast.run("own", model, optimizer, steps=1, microbatches=3, mesh=mesh) as run:
    for step in run:
        for microbatch in step:
            microbatch.backward(model(rows).mean(), 1)
        optimizer.step()
    if run.is_leader:
        report(run.microbatches)
"""


def _name(script: str) -> str:
    return next(name.lower() for name, value in globals().items() if value is script)


def host(directory: Path, script: str) -> Path:
    directory.mkdir()
    (directory / "train.py").write_text(script)
    return directory


def launch(directory: Path, *args: str, code: int = EXIT_OK, **options) -> str:
    done = outlast("launch", "train.py", "--page=off", *args, cwd=directory, **options)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def run_python(directory: Path, *words: str, cores: set[int] | None = None, **env: str) -> str:
    """Run a new interpreter, which has imported nothing and has no limit on its threads. Return its output."""
    variables = {name: value for name, value in os.environ.items() if not name.endswith("_THREADS")} | env
    done = subprocess.run(
        [sys.executable, *words],
        cwd=directory,
        env=variables,
        capture_output=True,
        text=True,
        timeout=300,
        preexec_fn=(lambda: os.sched_setaffinity(0, cores)) if cores else None,
    )
    assert done.returncode == (EXIT_STOPPED if "STOP_AT" in env else EXIT_OK), done.stdout + done.stderr
    return done.stdout + done.stderr


def result(directory: Path) -> str:
    return (directory / "result").read_text()


LAUNCH = ("-m", "outlast.cli", "launch", "train.py", "--page=off")


def test_the_same_command_continues_until_the_run_has_finished(tmp_path: Path) -> None:
    script = PRELUDE + OWN_LOOP + "report(digest(model))"
    run_python(plain := host(tmp_path / "plain", script), "train.py", OMP_NUM_THREADS="1")
    launched = host(tmp_path / "launched", script)
    launch(launched, code=EXIT_STOPPED, STOP_AT="7")
    output = launch(launched)
    assert "step 11" in output and "step 2\n" not in output and "warning" not in output, output
    assert result(launched) == result(plain) and len([*launched.glob("runs/*")]) == 1
    assert "step 2\n" in launch(launched) and len([*launched.glob("runs/*")]) == 2


def test_variables_that_precede_the_import_of_torch_take_effect(tmp_path: Path) -> None:
    """torch reads the first two only while it is imported. The script appends to the third, which is a secret."""
    script = f"""
import os
os.environ["TORCH_LOGS"] = "recompiles"
os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ["MY_TOKEN"] = os.environ.get("MY_TOKEN", "") + "hunter2" * 3
{PRELUDE}
os.environ["LATER"] = "1"
{OWN_LOOP}
logs_recompiles = torch._logging._internal.log_state.is_artifact_enabled("recompiles")
report(digest(model), logs_recompiles, torch.get_num_threads(), len(os.environ["MY_TOKEN"]))
"""
    run_python(plain := host(tmp_path / "plain", script), "train.py")
    output = run_python(launched := host(tmp_path / "launched", script), *LAUNCH)
    assert result(launched) == result(plain) and result(plain).endswith("True, 1, 21)")
    assert output.count("sets MY_TOKEN, OMP_NUM_THREADS, TORCH_LOGS before it imports torch") == 1, output
    stored = b"".join(path.read_bytes() for path in launched.glob("runs/**/*") if path.is_file())
    assert not any(secret in stored for secret in (b"hunter2", b"hunter2".hex().encode()))


@pytest.mark.parametrize("script", [PRETRAINED_LOOP, *in_release(THREADS_LOOP)], ids=_name)
def test_a_run_keeps_the_threads_of_python_as_far_as_each_host_has_cores(tmp_path: Path, script: str) -> None:
    threads = int(run_python(tmp_path, "-c", "import torch; print(torch.get_num_threads())").split()[-1])
    if threads == 1:
        pytest.skip("needs two physical cores")
    command = (*LAUNCH, f"--checkpoint.store={tmp_path / 'store'}")
    run_python(host(tmp_path / "first", PRELUDE + script), *command, STOP_AT="3")
    one_core = {min(os.sched_getaffinity(0))}
    output = run_python(host(tmp_path / "small", PRELUDE + script), *command, cores=one_core, STOP_AT="7")
    assert f"has begun with {threads} CPU threads, but this host has 1 core" in output and "warning" not in output
    output = run_python(last := host(tmp_path / "last", PRELUDE + script), *command, OMP_NUM_THREADS="1")
    assert result(last).endswith(f", {threads})") and "warning" not in output, output


def test_runs_without_a_seed_differ_and_each_keeps_its_own(tmp_path: Path) -> None:
    def train(name: str, store: str, *args: str, **options) -> Path:
        directory = host(tmp_path / name, PRELUDE + PRETRAINED_LOOP)
        launch(directory, f"--checkpoint.store={tmp_path / store}", *args, **options)
        return directory

    train("stopped", "store", code=EXIT_STOPPED, STOP_AT="5")
    resumed = result(train("resumed", "store"))
    seed = (tmp_path / "store/startup/default_seed").read_text()
    assert resumed != result(train("repetition", "other-store"))
    assert resumed == result(train("seeded", "third-store", "--groups=2", SEED=seed))


def test_a_stopped_run_is_not_continued_with_another_seed(tmp_path: Path) -> None:
    directory = host(tmp_path / "host", PRELUDE + PRETRAINED_LOOP)
    launch(directory, code=EXIT_STOPPED, SEED="0", STOP_AT="5")
    assert "seed = 0, this run has 1" in launch(directory, code=EXIT_REFUSED, SEED="1")
    assert "resumed from step" in launch(directory, SEED="0")


def test_nor_is_an_unchanged_loop_unless_the_user_asks_for_it(tmp_path: Path) -> None:
    directory = host(tmp_path / "host", PRELUDE + OWN_LOOP.replace("seed(0)", 'seed(int(os.environ["SEED"]))'))
    launch(directory, code=EXIT_STOPPED, SEED="1", STOP_AT="3")
    output = launch(directory, code=EXIT_REFUSED, SEED="2")
    assert "sets seed 2, but this command's unfinished run began with seed 1" in output, output
    assert "resumed from step" in launch(directory, "--allow-change=seed", code=EXIT_STOPPED, SEED="2", STOP_AT="8")
    (run_dir,) = (directory / "runs").iterdir()
    assert "resumed from step" in launch(directory, f"--run-dir={run_dir}", SEED="3")


def test_a_variable_that_is_too_long_to_matter_causes_no_restart(tmp_path: Path) -> None:
    script = "import os; os.environ['CERTIFICATES'] = 'x' * 50_000" + PRELUDE + PRETRAINED_LOOP
    assert "again" not in launch(host(tmp_path / "host", script))


def test_lightning_shuffles_by_the_seed_of_the_run(tmp_path: Path) -> None:
    directory = host(tmp_path / "host", PRELUDE + LIGHTNING)
    results = []
    for seed in (1, 2, 1):
        launch(directory, f"--default-seed={seed}", server=FRAMEWORKS)
        results.append(result(directory))
    assert results[0] == results[2] != results[1]


@pytest.mark.parametrize("script", [LIGHTNING, *in_release(FABRIC)], ids=_name)
def test_a_trainer_with_several_devices_gets_a_rank_for_each(tmp_path: Path, script: str) -> None:
    plain = host(tmp_path / "plain", PRELUDE + script)
    run_python(plain, "train.py", DEVICES="2", OMP_NUM_THREADS="1", GLOO_SOCKET_IFNAME="lo")
    output = launch(launched := host(tmp_path / "launched", PRELUDE + script), server=FRAMEWORKS, DEVICES="2")
    assert result(launched) == result(plain) and result(plain).startswith("(6, ") and "warning" not in output, output
    (run_dir,) = launched.glob("runs/*")
    assert {event["ranks"] for event in read_events(run_dir) if event["kind"] == "start"} == {2}


def test_in_a_pool_it_gets_their_batch_and_keeps_it_through_a_restart_for_variables(tmp_path: Path) -> None:
    late_variable = "import os\nif os.environ['OUTLAST_DATA_PARALLEL'] == '2': os.environ['TORCH_LOGS'] = 'recompiles'"
    directory = host(tmp_path / "host", late_variable + PRELUDE + LIGHTNING)
    output = launch(
        directory, "--with-others", "--run-dir=run", "--fault_tolerance.host=127.0.0.1", server=FRAMEWORKS, DEVICES="2"
    )
    assert result(directory).startswith("(6, ") and "sets TORCH_LOGS" in output, output
    assert read_start(directory / "run").data_parallel == 2


@pytest.mark.parametrize(("env", "expected"), [({}, 6), ({"MESH": "1"}, 3)], ids=["ddp", "mesh"])
def test_ranks_multiply_the_microbatches_unless_they_compute_them_together(
    tmp_path: Path, env: dict[str, str], expected: int
) -> None:
    launch(directory := host(tmp_path / "host", PRELUDE + MESH), "--ranks-per-group=2", **env)
    assert result(directory) == f"({expected},)"


def test_a_second_launch_of_a_live_command_starts_another_run(tmp_path: Path) -> None:
    """The first launch's script runs the second, after a checkpoint."""
    second_launch = """
    if step == 5 and os.environ.pop("LAUNCHES_ANOTHER", ""):
        variables = {name: os.environ[name] for name in ("PATH", "PYTHONPATH", "OMP_NUM_THREADS") if name in os.environ}
        subprocess.run([sys.executable, *%r], env=variables, check=True)
"""
    flags = ("--checkpoint.interval=2", "--checkpoint.async_mode=disabled")
    script = "import subprocess, sys" + PRELUDE + OWN_LOOP + second_launch % ((*LAUNCH, *flags),)
    output = run_python(directory := host(tmp_path / "host", script), *LAUNCH, *flags, LAUNCHES_ANOTHER="1")
    assert len([*directory.glob("runs/*")]) == 2 and "continuing" not in output, output
