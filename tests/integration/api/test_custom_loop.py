"""`outlast.run`: a custom loop is bitwise reproducible under faults, and contract violations are reported."""

import os
import re
from pathlib import Path

import pytest
import skipping_loop
import torch
from forked import Forked, outlast
from paths import SUPPORT

from outlast.errors import EXIT_FAILED, EXIT_OK, EXIT_REFUSED, EXIT_STOPPED, EXIT_UNSAVED
from outlast.state.storage import checkpoint_files

SCRIPT = SUPPORT / "own_loop.py"


def run_alone(directory: Path, case: str = "", **env: str) -> tuple[int, str]:
    """Run `python own_loop.py CASE` in a directory, and return its exit code and output."""
    directory.mkdir(exist_ok=True)
    out = directory / "out.txt"
    code = Forked([str(SCRIPT), case], out, None, os.environ | env, directory).wait(120.0)
    return code, out.read_text()


def last_line(out: str) -> str:
    """Return the line that the script prints after its loop."""
    return next(line for line in reversed(out.splitlines()) if line.startswith("after step"))


def digest(run_dir: Path) -> str:
    """Return the final digest of a finished run."""
    done = checkpoint_files.done_marker(run_dir)
    assert done and done["step"] == 60
    return done["digest"]


@pytest.fixture(scope="module")
def reference_run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the directory of an uninterrupted run."""
    directory = tmp_path_factory.mktemp("reference")
    code, out = run_alone(directory)
    assert code == EXIT_OK, out
    assert "after step 60: best" in out and out.endswith("saved by the script\n")
    return directory / "run"


def launch(directory: Path, *options: str, case: str = "", **env: str) -> tuple[int, str]:
    """Run `outlast launch own_loop.py` with the run directory `directory/run`, and return its exit code and output."""
    directory.mkdir(exist_ok=True)
    flags = ["--run-dir", str(directory / "run"), "--fault_tolerance.detection=0.2", *options]
    done = outlast("launch", SCRIPT, *flags, "--", case, cwd=directory, STRUCK=str(directory), **env)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.full
@pytest.mark.timing
def test_groups_killed_at_any_point_match_one_process(tmp_path: Path, reference_run: Path) -> None:
    """Kills at the start of a step, in a microbatch, before and after the update and in the last step, and a pause."""
    faults = "1:4:top 0:7:unit 2:11:reduced 1:15:updated 0:19:end 2:23:unit:1.5 1:60:updated"
    code, out = launch(tmp_path, "--groups", "3", MOMENTS=faults, PACE="0.03")
    assert code == EXIT_OK, out
    assert digest(tmp_path / "run") == digest(reference_run)
    audit = outlast("audit", tmp_path / "run", reference_run)
    assert audit.returncode == EXIT_OK and "all bitwise identical" in audit.stdout, audit.stdout
    assert {f.name for f in tmp_path.glob("*:*")} == {*faults.split()}, "every fault was injected"


@pytest.mark.full
def test_a_stopped_run_resumes_bitwise_identically(tmp_path: Path, reference_run: Path) -> None:
    """The code after the loop doesn't run on half-trained weights. Another directory resumes from the store."""
    store = str(tmp_path / "store")
    code, out = run_alone(tmp_path, "sigterm", STORE=store)
    assert code == EXIT_STOPPED and "saved by the script" not in out and "best" not in out
    assert out.endswith("stopped after step 12 of 60, with a checkpoint: run the same command to resume\n")
    assert checkpoint_files.newest_step(tmp_path / "run") == 12
    code, out = run_alone(tmp_path / "elsewhere", STORE=store)
    assert code == EXIT_OK and "resumed from step 12" in out
    assert digest(tmp_path / "elsewhere/run") == digest(reference_run)
    code, out = run_alone(tmp_path)
    assert code == EXIT_OK and "resumed from step 12" in out
    assert digest(tmp_path / "run") == digest(reference_run)
    assert last_line(out) == last_line((reference_run.parent / "out.txt").read_text()), "run.state was restored too"
    code, out = run_alone(tmp_path)  # the run is finished, so only the code after the loop runs
    assert code == EXIT_OK and "after step 60" in out
    code, out = run_alone(tmp_path, STEPS="65")
    assert code == EXIT_OK and "resumed from step 60" in out and "after step 65" in out


def test_a_second_ctrl_c_exits_immediately_with_one_line(tmp_path: Path) -> None:
    code, out = run_alone(tmp_path, "ctrl-c twice")
    assert code == EXIT_UNSAVED
    last = "outlast: interrupted again during shutdown; steps since the last checkpoint are lost\n"
    assert out.endswith(last) and "Traceback" not in out


@pytest.mark.full
def test_a_failure_after_the_loop_is_reported_and_can_be_rerun(tmp_path: Path) -> None:
    """The leader's disk is full when it writes the model."""
    code, out = launch(tmp_path, "--groups", "2", case="fails")
    assert code == EXIT_FAILED and "saved by the script" not in out, out
    assert f"outlast launch --run-dir {tmp_path / 'run'}" in out.splitlines()[-1]
    done = outlast("launch", "--run-dir", tmp_path / "run", cwd=tmp_path, STRUCK=str(tmp_path))
    assert done.returncode == EXIT_OK and done.stdout.count("saved by the script") == 1, done.stdout
    assert "2 groups" in done.stdout


@pytest.mark.full
def test_an_early_end_applies_to_all_groups(tmp_path: Path) -> None:
    """This includes a group that dies in the last update and restarts after the others have finished."""
    code, out = run_alone(tmp_path / "alone", "early")
    assert code == EXIT_OK, out
    done = checkpoint_files.done_marker(tmp_path / "alone/run")
    assert done and 5 < done["step"] < 50 and f"after step {done['step']}" in out
    faults = f"0:{done['step'] - 4}:unit 1:{done['step']}:end"
    code, out = launch(tmp_path / "groups", "--groups", "2", case="early", MOMENTS=faults, PACE="0.05")
    assert code == EXIT_OK, out
    assert checkpoint_files.done_marker(tmp_path / "groups/run").items() >= done.items()
    audit = outlast("audit", tmp_path / "groups/run", tmp_path / "alone/run")
    assert audit.returncode == EXIT_OK and f"{done['step']} of {done['step']}" in audit.stdout, audit.stdout


@pytest.mark.full
def test_the_same_script_trains_semi_synchronously(tmp_path: Path) -> None:
    """A group dies during its inner steps. Each microbatch counts once, and all groups end with equal outer weights."""
    semi_sync = ["--fault_tolerance.semi_sync_method=diloco", "--fault_tolerance.sync_steps=5"]
    code, out = launch(tmp_path, "--groups", "2", *semi_sync, MOMENTS="1:12:unit", PACE="0.03")
    assert code == EXIT_OK, out
    done, audit = checkpoint_files.done_marker(tmp_path / "run"), outlast("audit", tmp_path / "run")
    assert done and done["step"] == 60
    assert audit.returncode == EXIT_OK and re.search(r"shared weights equal +yes", audit.stdout), audit.stdout


@pytest.mark.variations
@pytest.mark.parametrize(
    ("case", "message"),
    [
        ("iterator", "microbatch 0 was computed twice, as a check, and gave a different loss"),
        ("counter", "expected a pure function of microbatch.number"),
        ("breaks", "step 3: the loop over its microbatches was left early"),
        ("forgotten", "AdamW has a scheduler that wasn't given"),
    ],
)
def test_a_contract_violation_is_reported_in_one_line(tmp_path: Path, case: str, message: str) -> None:
    code, out = run_alone(tmp_path, case)
    assert code not in (EXIT_OK, None) and "Traceback" not in out
    assert message in out, out


@pytest.mark.full
@pytest.mark.parametrize("flags", [["--groups=2"], ["--groups=2", "--training.accumulation=float"]])
def test_groups_skip_batches_as_plain_pytorch_does(tmp_path: Path, flags: list[str]) -> None:
    """The first group's first microbatches are skipped, so it can't know yet that the script sums its losses."""
    flags = [*flags, "--run-dir=run", "--fault_tolerance.min_replica_size=2"]
    done = outlast("launch", SUPPORT / "skipping_loop.py", *flags, cwd=tmp_path)
    assert done.returncode == EXIT_OK, done.stdout + done.stderr
    torch.testing.assert_close(torch.load(tmp_path / "result.pt"), skipping_loop.train(None, False), atol=1e-12, rtol=0)


DRAWS_ONCE = """
import os, torch, outlast
torch.manual_seed(0)
group = os.environ.get("OUTLAST_GROUP", "0")
if not os.path.exists(f"cache{group}"):
    torch.save(torch.randn(8), f"cache{group}")
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.05)
with outlast.run("run", model, optimizer, steps=60, microbatches=2) as run:
    for step in run:
        for _ in step:
            model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step == 5 and group == "1" and not os.path.exists("killed"):
            open("killed", "w").close()
            os.kill(os.getpid(), 9)
"""


@pytest.mark.full
def test_a_restarted_group_that_draws_other_initial_weights_heals(tmp_path: Path) -> None:
    (script := tmp_path / "train.py").write_text(DRAWS_ONCE)
    flags = ["--run-dir=run", "--groups=2", "--fault_tolerance.min_replica_size=2"]
    done = outlast("launch", script, *flags, cwd=tmp_path)
    out = done.stdout + done.stderr
    assert done.returncode == EXIT_OK and "drew other random numbers" in out and "healed from" in out, out
    (alone := tmp_path / "alone").mkdir()
    assert Forked([str(script)], alone / "out.txt", None, dict(os.environ), alone).wait(120.0) == EXIT_OK
    assert digest(tmp_path / "run") == digest(alone / "run")


def test_resume_rejects_different_initial_weights(tmp_path: Path) -> None:
    run_alone(tmp_path, "sigterm")
    code, out = run_alone(tmp_path, "unseeded")
    assert code != EXIT_OK and "'initial_state'" in out.splitlines()[-1], out


@pytest.mark.full
def test_a_non_finite_update_is_skipped(tmp_path: Path) -> None:
    code, out = run_alone(tmp_path, "nan")
    assert code == EXIT_OK and "step 6: update skipped: microbatches [21]" in out


def test_an_update_that_differs_between_groups_is_rejected_with_the_difference(tmp_path: Path) -> None:
    code, out = launch(tmp_path, "--groups", "2", case="clock")
    assert code != EXIT_OK and "the same gradient led to a different state" in out
    assert "AdamW.param_groups.0.lr is 0." in out


def test_sample_and_export_reject_the_run_of_a_custom_loop(reference_run: Path) -> None:
    for command in (
        ["sample", reference_run, "--prompt", "a"],
        ["export", reference_run, "--to", reference_run / "out"],
    ):
        done = outlast(*command)
        assert done.returncode == EXIT_REFUSED and done.stderr.count("\n") == 1
        assert "was trained by a script" in done.stderr and "torch.save" in done.stderr
