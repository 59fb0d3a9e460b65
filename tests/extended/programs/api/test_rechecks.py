"""Rechecks in custom loops: unregistered state after a heal, and silent data corruption."""

import os

import pytest
from cases import in_full
from forked import EXACT, Forked, outlast
from paths import PROGRAMS_DIR

from outlast.audit import audit
from outlast.core.events import read_events
from outlast.core.run_dir import checkpoint_files

SCRIPT = PROGRAMS_DIR / "rechecked_loop.py"


def launch(directory, *args, groups=2, ranks=1, moments="", flags=EXACT):
    options = [f"--groups={groups}", f"--ranks-per-group={ranks}", "--fault_tolerance.detection=0.2"]
    command = ["launch", SCRIPT, *options, *flags, f"--run-dir={directory / 'run'}", "--", *args]
    done = outlast(*command, cwd=directory, STRUCK=str(directory), MOMENTS=moments)
    return done.returncode, done.stdout + done.stderr


def digest(directory):
    return checkpoint_files.done_marker(directory / "run")["digest"]


def checked_steps(directory):
    return {e["step"] for e in read_events(directory / "run") if e["kind"] == "commit" and e.get("checked")}


@pytest.fixture(scope="module", params=[EXACT, ("--data-parallel=3",)], ids=["exact", "float"])
def flags(request):
    """The options that choose the accumulation. Only the first of a share's three microbatches can be rechecked."""
    return request.param


@pytest.fixture(scope="module")
def expected(tmp_path_factory, flags):
    """The final digest of a single process."""
    directory = tmp_path_factory.mktemp("alone")
    if flags != EXACT:
        assert launch(directory, "registered", groups=1, flags=flags)[0] == 0
        return digest(directory)
    assert Forked([str(SCRIPT), "registered"], directory / "out", None, os.environ, directory).wait(120) == 0
    return digest(directory)


@pytest.mark.timing
def test_unregistered_state_stops_the_healed_group_before_it_affects_the_run(tmp_path, flags, expected):
    _, out = launch(tmp_path, "unregistered", moments="1:6:top", flags=flags)
    assert "after healing, microbatch" in out and "the step number" in out, out
    assert digest(tmp_path) == expected


@pytest.mark.timing  # the killed group must heal before the run ends, and no other group may have to
def test_a_heal_costs_one_recheck_if_all_state_is_registered(tmp_path, flags, expected):
    code, out = launch(tmp_path, "registered", moments="1:6:top", flags=flags)
    assert code == 0 and digest(tmp_path) == expected, out
    assert len({step for step in checked_steps(tmp_path) if step > 5}) == 1


def test_a_group_that_miscomputes_is_found_and_nothing_wrong_is_committed(tmp_path, flags, expected):
    _, out = launch(tmp_path, "corrupt", groups=3, flags=flags)
    assert "silent data corruption" in out and digest(tmp_path) == expected, out


def test_the_unchecked_work_of_a_faulty_group_is_recomputed(tmp_path, flags, expected):
    code, out = launch(tmp_path, "intermittent", groups=3, flags=flags)
    assert code == 0 and digest(tmp_path) == expected, out
    assert audit(read_events(tmp_path / "run")).broken == ()
    assert "rolling back" in out, out


def test_the_rollback_budget_applies_to_scripts(tmp_path):
    flags = [*EXACT, "--fault_tolerance.max_rollback_s=0", "--checkpoint.enable=false"]
    code, out = launch(tmp_path, "intermittent", groups=3, flags=flags)
    (suspect,) = audit(read_events(tmp_path / "run")).suspect
    assert code == 0 and suspect.describe(tmp_path / "run") in out, out


@pytest.mark.parametrize("flags", [EXACT], ids=["exact"], indirect=True)
def test_sharded_groups_recheck_each_other(tmp_path, flags, expected):
    code, out = launch(tmp_path, "registered", "shard", ranks=2, moments="1:6:top")
    assert code == 0 and digest(tmp_path) == expected and len(checked_steps(tmp_path)) > 3, out


@pytest.mark.parametrize(
    "options", [pytest.param(EXACT, id="exact"), *in_full(pytest.param(("--data-parallel=4",), id="float"))]
)
def test_sharded_groups_detect_corruption(tmp_path, options):
    _, out = launch(tmp_path, "corrupt", "shard", ranks=2, flags=options)
    assert "silent data corruption" in out, out
    assert max(e["step"] for e in read_events(tmp_path / "run") if e["kind"] == "commit") == 4
