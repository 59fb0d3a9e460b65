"""A script with `--checkpoint.enable=false`: nothing is written, and nothing goes on without the trained weights."""

import pytest
from runs import Shell

from outlast.core.run_dir import checkpoint_files
from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED

SCRIPT = """
import os, sys, time, torch, outlast
from outlast.core.events import read_events

def wait_until(is_true):
    while not is_true():
        time.sleep(0.05)

def die_once(when):
    if when == sys.argv[1] and not os.path.exists("killed"):
        os.mknod("killed")
        os.kill(os.getpid(), 9)

torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
wait_until(lambda: not os.path.exists("killed") or os.path.exists("run/done.json"))
with outlast.run("run", model, optimizer, steps=4, microbatches=2) as run:
    for step in run:
        for _ in step:
            model(torch.randn(1)).sum().backward()
        if step == 3 and run.group == 0:
            die_once("in a step")
        if sys.argv[1] == "stop":
            os.kill(os.getpid(), 15)
        optimizer.step()
if run.is_leader:
    die_once("before saving")
    wait_until(lambda: any(e["kind"] == "exit" and e["group"] == 0 for e in read_events("run")))
    print("saving the model of step", run.step)
elif sys.argv[1] == "before saving":
    wait_until(lambda: any(e["kind"] == "refused" for e in read_events("run")))
"""


def launch(directory, name, groups, fault):
    (directory / "train.py").write_text(SCRIPT)
    line = f"outlast launch train.py --groups {groups} --run-dir run --page off --checkpoint.enable=false -- '{fault}'"
    process = Shell(directory / f"{name}.out", line, directory)
    return process.end(), process.output()


def test_a_group_that_restarts_after_the_end_leaves_the_run_finished(tmp_path):
    code, output = launch(tmp_path, "first", 2, "in a step")
    assert code == EXIT_OK and output.count("saving the model") == output.count("the model of step 4") == 1, output
    assert checkpoint_files.is_done(tmp_path / "run", 4) and not checkpoint_files.checkpoint_steps(tmp_path / "run")
    code, output = launch(tmp_path, "again", 2, "")
    assert code == EXIT_REFUSED and "the weights are lost" in output, output


@pytest.mark.parametrize("groups", [2, 1])
def test_a_leader_that_dies_before_it_saves_the_model_fails_the_launch(tmp_path, groups):
    code, output = launch(tmp_path, "first", groups, "before saving")
    assert code != EXIT_OK and "saving the model" not in output and "checkpoint.enable" in output, output


def test_a_stopped_launch_offers_no_resume(tmp_path):
    code, output = launch(tmp_path, "first", 1, "stop")
    assert code == EXIT_STOPPED and "no checkpoint was written" in output and "to resume" not in output, output
