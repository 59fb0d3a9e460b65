"""A resume must continue as the run would have, or say what differs."""

import os
import re
from unittest import mock

import pytest
from cases import in_release
from tracked_scripts import train, train_until

from outlast.errors import EXIT_REFUSED
from outlast.programs.api.resume.round_verification import find_harmless_cause


def test_a_host_that_resumes_from_the_store_finds_state_that_was_not_saved(tmp_path, capsys):
    lines = {"setup": "weight = 1.0", "microbatch": "loss = loss * weight", "update": "weight *= 0.9"}
    options = {"store": str(tmp_path / "store"), "untracked": "*"}
    train_until(tmp_path / "first", lines, 6, **options)
    with pytest.raises(SystemExit, match=str(EXIT_REFUSED)):
        train(tmp_path / "second", lines, **options)
    assert "the computation differs" in capsys.readouterr().err


@pytest.mark.parametrize("text", ["", *in_release("[1]", '{"6:0": 1}')])
def test_a_damaged_record_gives_a_notice(tmp_path, capsys, text):
    train_until(tmp_path, {}, 6)
    (tmp_path / "next_losses.json").write_text(text)
    train(tmp_path, {})
    assert "this resume can't be verified" in capsys.readouterr().out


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
        ({"batch": 2}, False, "sampler"),
        ({"losses": ["1.000003"]}, False, "rounding"),
    ],
)
def test_what_may_explain_another_loss_in_semi_synchronous_training(change, has_step_setup, cause):
    found = {"losses": ["1.0"], "batch": 1, "epsilon": 2**-23, "is_extra": False, "has_own_weights": False}
    assert re.search(cause, find_harmless_cause(found | {"losses": ["2.0"]} | change, found, has_step_setup))
