"""Allowed changes of a job, edits of its code, other datasets, and the other kinds of programs."""

from pathlib import Path

import pytest
from forked import FRAMEWORKS, outlast

from outlast.errors import EXIT_FAILED, EXIT_REFUSED, EXIT_STOPPED
from tests.system.launch.test_plain_command import PRELUDE, host, launch
from tests.system.programs.records.test_other_job import END, OWN_LOOP, launch_on, stored_outputs

CUSTOM_LOOP = """
import outlast

with outlast.run("own", model, optimizer, data=loader, epochs=1, microbatches=2) as run:
    for step in run:
        for x in step:
            loss_of(x).backward()
        optimizer.step()
        optimizer.zero_grad()
        stop_if_asked(int(step))
"""
TRANSFORMERS = """
import transformers

class Trainer(transformers.Trainer):
    def compute_loss(self, model, inputs, **_):
        stop_if_asked(self.state.global_step)
        return loss_of(inputs["input"])

settings = transformers.TrainingArguments(
    args.out, use_cpu=True, report_to=[], num_train_epochs=1, per_device_train_batch_size=2, remove_unused_columns=False
)
Trainer(model, settings, train_dataset=[{"input": x} for x in rows]).train()
"""
LIGHTNING = """
import lightning

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = model

    def training_step(self, x):
        stop_if_asked(self.global_step)
        return loss_of(x)

    def configure_optimizers(self):
        return optimizer

lightning.Trainer(accelerator="cpu", max_epochs=1, logger=False, enable_progress_bar=False).fit(Module(), loader)
"""
PROGRAMS = {"own loop": OWN_LOOP, "outlast.run": CUSTOM_LOOP, "transformers": TRANSFORMERS, "Lightning": LIGHTNING}


@pytest.mark.parametrize("kind", PROGRAMS)
def test_each_change_needs_its_permission_and_then_becomes_the_job(tmp_path: Path, kind: str) -> None:
    def start(name: str, *flags: str, **options) -> str:
        return launch_on(tmp_path / name, PROGRAMS[kind] + END, *flags, server=FRAMEWORKS, **options)

    start("a", code=EXIT_STOPPED, STOP_AT="2")
    output = start("a", "--allow-change=scale", "--", "--scale=2", shift=1, code=EXIT_REFUSED)
    assert "with different contents of config.json; use the same settings, or another checkpoint.store" in output
    assert "resumed from step" in start("b", "--allow-change=scale,config.json", "--", "--scale=2", shift=1)
    assert "already finished" in start("c", "--", "--scale=2", shift=1)
    audit = outlast("audit", str(tmp_path / "store"))
    assert audit.returncode == 0, audit.stdout


def test_an_argument_that_always_differs_is_declared_once_and_resumes_stay_checked(tmp_path: Path) -> None:
    declared = (OWN_LOOP + END, "--allow-change=name", "--")
    launch_on(tmp_path / "a", *declared, "--name=job-1", code=EXIT_STOPPED, STOP_AT="3")
    output = launch_on(tmp_path / "b", *declared, "--name=job-2", code=EXIT_REFUSED, OFFSET="1")
    assert "doesn't continue as it would have" in output
    assert "bitwise as without faults" in launch_on(tmp_path / "c", *declared, "--name=job-3")


@pytest.mark.parametrize("kind", ["own loop", "outlast.run"])
def test_code_may_be_edited_until_the_script_has_exited_with_0(tmp_path: Path, kind: str) -> None:
    script = PROGRAMS[kind] + END
    launch_on(tmp_path / "a", PROGRAMS[kind] + "reprot(1)\n", code=EXIT_FAILED)
    assert "warning" not in launch_on(tmp_path / "b", script)
    assert "the script is unchanged" in launch_on(tmp_path / "c", script)
    weights = (tmp_path / "store/outputs/result").read_text()

    edited = script + "report('edited')\n"
    assert "--allow-change code" in launch_on(tmp_path / "d", edited, code=EXIT_REFUSED)
    assert (tmp_path / "store/outputs/result").read_text() == weights
    launch_on(tmp_path / "d", edited, "--allow-change=code")
    assert "edited" in (tmp_path / "store/outputs/result").read_text()


def test_a_finished_loop_rejects_other_arguments_and_data_and_keeps_its_results(tmp_path: Path) -> None:
    launch_on(tmp_path / "a", OWN_LOOP + END)
    outputs = stored_outputs(tmp_path)
    for name in "ab":
        launch_on(tmp_path / name, OWN_LOOP + END, "--", "--scale=2", code=EXIT_REFUSED)
    assert outputs and stored_outputs(tmp_path) == outputs
    output = launch_on(tmp_path / "b", OWN_LOOP + END, code=EXIT_REFUSED, ROWS="20")
    assert "len(loader.dataset) = 24, this run has 20" in output
    output = launch_on(tmp_path / "a", OWN_LOOP + END, code=EXIT_REFUSED, OFFSET="1")
    assert "different contents of loader.dataset" in output and "--allow-change data" in output


PREPARES = """
import shutil, subprocess, time

if not os.path.exists("cache.txt"):
    with open("cache.txt", "w") as file:
        file.write(str(time.time()))
subprocess.run("date +%N > host.txt", shell=True)
for name in ("cache.txt", "host.txt", "/proc/uptime", __file__):
    with open(name) as file:
        file.read()
shutil.copy("notes.txt", "backup.txt")
model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step, x in enumerate(DataLoader(rows, 2)):
    model(x).mean().backward()
    optimizer.step()
    stop_if_asked(step)
"""


def test_files_that_the_run_writes_or_only_copies_are_no_inputs(tmp_path: Path) -> None:
    a, b = (host(tmp_path / name, f"{PRELUDE}{PREPARES}# {name}\n") for name in "ab")
    for directory, step in ((a, 2), (a, 4), (b, 6), (b, 8)):
        (directory / "notes.txt").write_text(str(step))
        launch(directory, f"--checkpoint.store={tmp_path}/store", code=EXIT_STOPPED, STOP_AT=str(step))
