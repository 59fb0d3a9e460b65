"""A resume must continue as the run would have, or say what differs."""

import json
import os
import re
from unittest import mock

import pytest
from cases import in_release
from tracked_scripts import train, train_until

from outlast.audit import audit
from outlast.core.events import read_events
from outlast.core.parallel.determinism import ALL_KERNELS_ALLOWED
from outlast.errors import EXIT_REFUSED
from outlast.programs.api.resume.round_verification import find_harmless_cause
from outlast.programs.effects import discarded_steps
from outlast.programs.loops.step_record import StepRecord
from outlast.programs.loops.verification import RecordedStep
from outlast.utils.files.open_files import files_open_for_writing

SCHEDULER = {
    "setup": "count = 0",
    "update": "count += 1\noptimizer.param_groups[0]['lr'] = 0.05 / (1 + count)",
}
EVALUATION = "if step == 3:\n    with torch.no_grad():\n        model.eval()(x), model.train()\n    assert not STOP"
VERIFIED = "verified, bitwise as without faults"
NONDETERMINISTIC = f"run._engine.reproducibility.note_nondeterminism({ALL_KERNELS_ALLOWED!r})"


@pytest.fixture(autouse=True)
def without_pytests_files(monkeypatch, tmp_path):
    """Hide the open files of pytest and of other tests' threads, which would shorten the step after a stop."""

    def files_of_this_test():
        return {path for path in files_open_for_writing() if path.is_relative_to(tmp_path.resolve())}

    monkeypatch.setattr(discarded_steps, "files_open_for_writing", files_of_this_test)


def interrupt(folder, lines, step, stops, **options):
    """Leave a checkpoint of a step, by a stop or by an error in the third step after it."""
    if stops:
        train_until(folder, lines, step, **options)
        return
    failing = lines | {"top": f"{lines.get('top', '')}\nif step == {step + 3}: raise MemoryError"}
    with pytest.raises(MemoryError):
        train(folder, failing, checkpoint_every=step, **options)


def rejection(folder, lines, capsys, **options):
    """Return the line with which a resume is rejected."""
    with pytest.raises(SystemExit, match=str(EXIT_REFUSED)):
        train(folder, lines, **options)
    return capsys.readouterr().err.splitlines()[-1]


def resumes(folder):
    report = audit(read_events(folder))
    assert not report.broken
    return report.resumes


@pytest.mark.parametrize("stops", [False, True])
def test_a_lost_scheduler_is_rejected_and_a_saved_one_is_verified(tmp_path, capsys, stops):
    interrupt(tmp_path / "lost", SCHEDULER, 5, stops, untracked="count")
    for _ in range(2):  # with a checkpoint after every step, of which none may escape the check
        line = rejection(tmp_path / "lost", SCHEDULER, capsys, untracked="count", checkpoint_every=1)
        assert "in step 6, the learning rate was" in line
    interrupt(tmp_path / "saved", SCHEDULER, 5, stops)
    assert train(tmp_path / "saved", SCHEDULER) == train(tmp_path / "whole", SCHEDULER)
    output = capsys.readouterr().out
    assert f"the steps up to {6 if stops else 7} have the recorded" in output and "warning" not in output
    assert resumes(tmp_path / "saved") == VERIFIED and not resumes(tmp_path / "whole")


@pytest.mark.parametrize("stops", [True, *in_release(False)])
def test_lost_momentum_is_rejected(tmp_path, capsys, stops):
    interrupt(tmp_path, {}, 5, stops)
    assert "the update of the weights differs" in rejection(tmp_path, {"entered": "optimizer.state.clear()"}, capsys)


def test_state_that_first_shows_in_the_second_step_is_rejected(tmp_path, capsys):
    lines = {
        "setup": "count, factor = 0, 1",
        "microbatch": "loss = loss * factor",
        "update": "factor = count = count + 1",
    }
    interrupt(tmp_path, lines, 5, stops=False, untracked="count")
    assert "in step 7, the loss was" in rejection(tmp_path, lines, capsys, untracked="count")


def test_a_flag_that_stays_in_the_command_excuses_one_resume(tmp_path, capsys):
    options = {"untracked": "count", "allow_change": ["computation"]}
    train_until(tmp_path, SCHEDULER, 3, untracked="count")
    train_until(tmp_path, SCHEDULER, 6, **options)
    assert "computation:6" in rejection(tmp_path, SCHEDULER, capsys, **options)
    train(tmp_path, SCHEDULER, untracked="count", allow_change=["computation", "computation:6"])
    assert resumes(tmp_path).startswith("continued, but not bitwise, since step 4: the learning rate")


def edit_records(folder, edit):
    file = folder / "next_losses.json"
    file.write_text(json.dumps({key: edit(entry["records"]) for key, entry in json.loads(file.read_text()).items()}))


def test_another_platform_excuses_the_loss_but_not_the_rate(tmp_path, capsys):
    train_until(tmp_path, SCHEDULER, 5)
    edit_records(tmp_path, lambda records: {"records": [each | {"platform": "other"} for each in records]})
    edited = SCHEDULER | {"microbatch": "loss = 2 * loss"}
    slower = edited | {"update": SCHEDULER["update"].replace("0.05", "0.01")}
    assert "the learning rate" in rejection(tmp_path, slower, capsys)
    train(tmp_path, edited)
    assert "warning" not in capsys.readouterr().out


def test_nondeterministic_kernels_excuse_only_a_small_difference_in_the_loss(tmp_path, capsys):
    lines = SCHEDULER | {"entered": NONDETERMINISTIC}
    train_until(tmp_path, lines, 5)
    assert "the loss was" in rejection(tmp_path, lines | {"microbatch": "loss = 1.1 * loss"}, capsys)
    assert "the learning rate" in rejection(tmp_path, lines | {"update": ""}, capsys)
    train(tmp_path, lines | {"microbatch": "loss = 1.001 * loss"})
    assert resumes(tmp_path) == "continued, but not bitwise, since step 6: its results differ within rounding"


def test_a_record_of_the_previous_release_is_compared(tmp_path, capsys):
    def only_losses(records):
        kernels = [records[0]["platform"].partition(":")[0], False]
        return {"losses": records[0]["ranks"][0]["losses"], "batch": 1, "kernels": kernels, "rollbacks": []}

    train_until(tmp_path, {}, 5)
    edit_records(tmp_path, only_losses)
    assert "the loss was" in rejection(tmp_path, {"microbatch": "loss = 2 * loss"}, capsys)
    train(tmp_path, {})
    assert "step 6 has the recorded loss" in capsys.readouterr().out


def test_the_step_after_a_stop_prints_and_writes_nothing(tmp_path, capsys):
    update = "print('made', int(step))\nwith open(FOLDER / 'log', 'a') as log:\n    print(int(step), file=log)"
    train_until(tmp_path, {"update": update}, 2)
    assert "made 3" not in capsys.readouterr().out and (tmp_path / "log").read_text().split() == ["1", "2"]
    assert max(event["step"] for event in read_events(tmp_path) if event["kind"] in ("commit", "unit")) == 2
    train(tmp_path, {"update": update})
    assert "the steps up to 3 have the recorded" in capsys.readouterr().out


@pytest.mark.parametrize(
    "lines",
    [
        {"setup": "log = open(FOLDER / 'log', 'a', buffering=1)", "update": "print(int(step), file=log)"},
        {"update": EVALUATION},
        {"update": "assert not (STOP and step == 3)"},
    ],
    ids=["open file", "evaluation", "error"],
)
@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_the_step_after_a_stop_may_end_before_its_update_has(tmp_path, capsys, lines):
    train_until(tmp_path, lines, 2)
    train(tmp_path, lines)
    assert "step 3 has the recorded loss" in capsys.readouterr().out and resumes(tmp_path) == VERIFIED


def test_a_host_that_resumes_from_the_store_finds_state_that_was_not_saved(tmp_path, capsys):
    lines = {"setup": "weight = 1.0", "microbatch": "loss = loss * weight", "update": "weight *= 0.9"}
    options = {"store": str(tmp_path / "store"), "untracked": "*"}
    train_until(tmp_path / "first", lines, 6, **options)
    with pytest.raises(SystemExit, match=str(EXIT_REFUSED)):
        train(tmp_path / "second", lines, **options)
    assert "changed the computation" in capsys.readouterr().err


@pytest.mark.parametrize("text", ["", *in_release("[1]", '{"6:0": 1}')])
def test_a_damaged_record_gives_a_notice(tmp_path, capsys, text):
    train_until(tmp_path, {}, 6)
    (tmp_path / "next_losses.json").write_text(text)
    train(tmp_path, {})
    assert "this resume can't be verified" in capsys.readouterr().out
    assert resumes(tmp_path).startswith("continued, but not verified, since step 7")


@pytest.mark.parametrize(("noise", "check"), [(8e-6, True), *in_release((0.5, "buffers"), (0.5, False))])
def test_a_program_that_is_not_reproducible_is_told_once_and_resumes(tmp_path, capsys, noise, check):
    lines = {"microbatch": f"loss = loss * (1 + {noise} * random.SystemRandom().random())"}
    lines["setup"] = "model[0].weight.register_hook(lambda g: g * (1 + 1e-6 * torch.tensor([*os.urandom(3)])))"
    for stop in (3, 6):
        train_until(tmp_path, lines, stop, check=check)
    train(tmp_path, lines, check=check)
    assert capsys.readouterr().out.count("reproducible") == 1


def test_a_microbatch_that_takes_other_data_each_time_is_rejected_by_name(tmp_path, capsys):
    with pytest.raises(SystemExit, match=str(EXIT_REFUSED)):
        train(tmp_path, {"setup": "batches = iter(loader)", "microbatch": "loss = model(next(batches)).sum()"})
    assert "it changes batches" in capsys.readouterr().err


def test_a_rejection_names_the_restored_values_of_libraries_first(tmp_path, capsys):
    lines = {"update": "model[0]._calls = int(step)\nos.environ['SCALE'] = '2'"}
    lines |= {"setup": "os.environ['SCALE'] = '1'", "microbatch": "loss = loss * int(os.environ['SCALE'])"}
    with mock.patch.dict(os.environ):
        train_until(tmp_path, lines, 6)
        with pytest.raises(SystemExit, match=str(EXIT_REFUSED)):
            train(tmp_path, lines)
    assert re.search(r"libraries were restored: \S+_calls\. .* on purpose, pass allow_change", capsys.readouterr().err)


@pytest.mark.parametrize(
    ("change", "has_step_setup", "cause"),
    [
        ({}, True, "^$"),
        ({"is_extra": True, "has_own_weights": True}, False, "^$"),
        ({"is_extra": True}, True, "extra step"),
        ({"has_own_weights": True}, True, "own weights"),
        ({"batch": "2"}, False, "sampler"),
    ],
)
def test_what_may_explain_another_loss_in_semi_synchronous_training(change, has_step_setup, cause):
    def probe(loss, batch="1", **conditions):
        conditions = {"is_extra": False, "has_own_weights": False} | conditions
        return RecordedStep([StepRecord(data=[batch], losses=[loss], epsilon=2**-23)], "", conditions=conditions)

    assert re.search(cause, find_harmless_cause(probe("2.0", **change), probe("1.0"), has_step_setup))
