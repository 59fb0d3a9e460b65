"""A run with `--data-parallel` can be resumed, audited, replayed, branched and rehearsed."""

import json
from pathlib import Path

import pytest
from forked import TORCH, outlast
from holds import Hold, hold_env
from replays import replay_json

from outlast.audit import Audit, audit, compare
from outlast.core.events import read_events
from outlast.errors import EXIT_FAILED, EXIT_OK, EXIT_REFUSED
from outlast.utils.batch_multiplier import BATCH_MULTIPLIER

SCRIPT = """
import sys, torch, outlast

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.Tanh(), torch.nn.Linear(32, 8))
optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
exact = "exact" in sys.argv or None
with outlast.run("unused", model, optimizer, steps=12, microbatches=2, exact=exact, checkpoint_every=5) as run:
    for step in run:
        for _ in step:
            model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
"""


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the script, and with a run of it in which a group was killed."""
    directory = tmp_path_factory.mktemp("data_parallel")
    (directory / "train.py").write_text(SCRIPT)
    flags = "--fault_tolerance.min_replica_size=2", "--chaos=kill g1 at step 3", "--checkpoint.store=store"
    launch(directory, "killed", "train.py", "--data-parallel=3", *flags, **hold_env(Hold(8, groups=3, deaths=1)))
    return directory


def launch(home: Path, name: str, *args: str, **env: str) -> Audit:
    done = outlast("launch", *args[:1], f"--run-dir={name}", *args[1:], cwd=home, **env)
    assert done.returncode == EXIT_OK and "warning" not in done.stdout + done.stderr, done.stdout + done.stderr
    result = audit(read_events(home / name))
    assert result.finished and not result.broken
    return result


@pytest.mark.parametrize("groups", [1, 4])
def test_fewer_or_more_groups_compute_the_same_bits(home: Path, groups: int) -> None:
    killed = audit(read_events(home / "killed"))
    other = launch(home, f"groups{groups}", "train.py", "--data-parallel=3", f"--groups={groups}")
    assert compare(killed, other).same
    assert (killed.groups, killed.shares, other.shares) == (3, (3, 1), (3, 1)) and killed.lives > 3


def test_the_audit_names_other_shares(home: Path) -> None:
    (home / "halves.py").write_text(SCRIPT.replace("microbatches=2", "microbatches=3"))
    launch(home, "halves", "halves.py", "--data-parallel=2")
    done = outlast("audit", "killed", "halves", cwd=home)
    assert done.returncode == EXIT_FAILED
    assert "3 groups with 1 rank, and the second in the order of 2 groups with 1 rank" in done.stdout
    assert replay_json(home / "halves", "--verify")["matched_steps"] == 12


def test_exact_sums_are_those_of_a_stored_runs_batch_multiplier(home: Path) -> None:
    code, output = TORCH.run(home / "multiplied", [home / "train.py"], **{BATCH_MULTIPLIER: "2"})
    assert code == EXIT_OK, output
    expected = audit(read_events(home / "multiplied/unused"))
    for name, flags in ("flag", ["--training.accumulation=exact"]), ("argument", ["--", "exact"]):
        assert compare(expected, launch(home, name, "train.py", "--data-parallel=2", *flags)).same


def test_a_replay_verifies_it(home: Path) -> None:
    assert replay_json(home / "killed", "--verify")["matched_steps"] == 12


@pytest.mark.parametrize("step", [0, 7])
def test_a_branch_resumes_without_the_option(home: Path, step: int) -> None:
    assert outlast("branch", "killed", f"branch{step}", f"--step={step}", cwd=home).returncode == EXIT_OK
    assert compare(audit(read_events(home / "killed")), launch(home, f"branch{step}", "--page=off")).same


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--run-dir=killed", "--data-parallel=2"], "was started with --data-parallel 3"),
        (["--run-dir=new_host", "--data-parallel=2", "--checkpoint.store=store"], "microbatches = 6, this run has 4"),
        (["--run-dir=uneven", "--data-parallel=3", "--ranks-per-group=2", "--groups=1"], "a multiple of 2"),
    ],
)
def test_a_number_that_does_not_fit_is_rejected(home: Path, flags: list[str], message: str) -> None:
    done = outlast("launch", "train.py", *flags, cwd=home)
    assert done.returncode == EXIT_REFUSED and message in done.stdout + done.stderr, done.stdout + done.stderr


@pytest.mark.parametrize(("number", "groups"), [(1, 2), (3, 3)])
def test_a_rehearsal_is_identical_without_a_caveat(home: Path, number: int, groups: int) -> None:
    done = outlast(
        "rehearse", "train.py", f"--data-parallel={number}", f"--groups={groups}", "--steps=6", "--json", cwd=home
    )
    assert done.returncode == EXIT_OK, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert (report["verdict"], report["reason"], report["warnings"]) == ("identical", "", [])
    assert report["costs"]["groups"] == groups and report["costs"]["working_groups"] >= number
    assert report["costs"]["throughput_without_one"] == (1 / 2 if number == 1 else 2 / 3), (
        "a share has two microbatches"
    )
