"""`outlast.run`: a custom loop is bitwise reproducible under faults, and contract violations are reported."""

import os
import re
from pathlib import Path

import pytest
import skipping_loop
import torch
from cases import in_full
from forked import EXACT, Forked, outlast
from holds import Hold, hold_env
from paths import PROGRAMS_DIR

from outlast.core.run_dir import checkpoint_files
from outlast.errors import EXIT_FAILED, EXIT_OK, EXIT_STOPPED
from tests.system.programs.api.test_custom_loop import launch, run_alone
from tests.system.programs.api.test_custom_loop import reference_run as reference_run


def last_line(out: str) -> str:
    """Return the line that the script prints after its loop."""
    return next(line for line in reversed(out.splitlines()) if line.startswith("after step"))


def digest(run_dir: Path) -> str:
    """Return the final digest of a finished run."""
    done = checkpoint_files.done_marker(run_dir)
    assert done and done["step"] == 60
    return done["digest"]


def test_groups_killed_at_any_point_match_one_process(tmp_path: Path, reference_run: Path) -> None:
    """Kills at the start of a step, in a microbatch, before and after the update and in the last step, and a pause."""
    faults = "1:4:top 0:7:unit 2:11:reduced 1:15:updated 0:19:end 2:23:unit:1.5 1:60:updated"
    holds = hold_env(*(Hold(step, groups=3) for step in (0, 6, 10, 14, 18, 22, 30, 40, 50, 59)))
    code, out = launch(tmp_path, "--groups", "3", *EXACT, MOMENTS=faults, PACE="0.03", **holds)
    assert code == EXIT_OK, out
    assert digest(tmp_path / "run") == digest(reference_run)
    audit = outlast("audit", tmp_path / "run", reference_run)
    assert audit.returncode == EXIT_OK and "all bitwise identical" in audit.stdout, audit.stdout
    assert {f.name for f in tmp_path.glob("*:*")} == {*faults.split()}, "every fault was injected"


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


def test_a_failure_after_the_loop_is_reported_and_can_be_rerun(tmp_path: Path) -> None:
    """The leader's disk is full when it writes the model."""
    code, out = launch(tmp_path, "--groups", "2", case="fails")
    assert code == EXIT_FAILED and "saved by the script" not in out, out
    assert f"outlast launch --run-dir {tmp_path / 'run'}" in out.splitlines()[-1]
    done = outlast("launch", "--run-dir", tmp_path / "run", cwd=tmp_path, STRUCK=str(tmp_path))
    assert done.returncode == EXIT_OK and done.stdout.count("saved by the script") == 1, done.stdout
    assert "2 groups" in done.stdout


def test_an_early_end_applies_to_all_groups(tmp_path: Path) -> None:
    """This includes a group that dies in the last update and restarts after the others have finished."""
    code, out = run_alone(tmp_path / "alone", "early")
    assert code == EXIT_OK, out
    done = checkpoint_files.done_marker(tmp_path / "alone/run")
    assert done and 5 < done["step"] < 50 and f"after step {done['step']}" in out
    faults = f"0:{done['step'] - 4}:unit 1:{done['step']}:end"
    code, out = launch(tmp_path / "groups", "--groups", "2", *EXACT, case="early", MOMENTS=faults, PACE="0.05")
    assert code == EXIT_OK, out
    assert checkpoint_files.done_marker(tmp_path / "groups/run").items() >= done.items()
    audit = outlast("audit", tmp_path / "groups/run", tmp_path / "alone/run")
    assert audit.returncode == EXIT_OK and f"{done['step']} of {done['step']}" in audit.stdout, audit.stdout


def test_the_same_script_trains_semi_synchronously(tmp_path: Path) -> None:
    """A group dies during its inner steps. Each microbatch counts once, and all groups end with equal outer weights."""
    semi_sync = ["--fault_tolerance.semi_sync_method=diloco", "--fault_tolerance.sync_steps=5"]
    code, out = launch(tmp_path, "--groups", "2", *semi_sync, MOMENTS="1:12:unit", PACE="0.03")
    assert code == EXIT_OK, out
    done, audit = checkpoint_files.done_marker(tmp_path / "run"), outlast("audit", tmp_path / "run")
    assert done and done["step"] == 60
    assert audit.returncode == EXIT_OK and re.search(r"shared weights equal +yes", audit.stdout), audit.stdout


@pytest.mark.parametrize("flags", [*in_full(["--groups=2", *EXACT]), ["--groups=2", "--training.accumulation=float"]])
def test_groups_skip_batches_as_plain_pytorch_does(tmp_path: Path, flags: list[str]) -> None:
    """The first group's first microbatches are skipped, so it can't know yet that the script sums its losses."""
    flags = [*flags, "--run-dir=run", "--fault_tolerance.min_replica_size=2"]
    done = outlast("launch", PROGRAMS_DIR / "skipping_loop.py", *flags, cwd=tmp_path)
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


def test_a_restarted_group_that_draws_other_initial_weights_heals(tmp_path: Path) -> None:
    (script := tmp_path / "train.py").write_text(DRAWS_ONCE)
    flags = ["--run-dir=run", "--groups=2", *EXACT, "--fault_tolerance.min_replica_size=2"]
    done = outlast("launch", script, *flags, cwd=tmp_path)
    out = done.stdout + done.stderr
    assert done.returncode == EXIT_OK and "drew other random numbers" in out and "healed from" in out, out
    (alone := tmp_path / "alone").mkdir()
    assert Forked([str(script)], alone / "out.txt", None, dict(os.environ), alone).wait(120.0) == EXIT_OK
    assert digest(tmp_path / "run") == digest(alone / "run")


def test_a_non_finite_update_is_skipped(tmp_path: Path) -> None:
    code, out = run_alone(tmp_path, "nan")
    assert code == EXIT_OK and "step 6: update skipped: microbatches [21]" in out
