"""A resume must continue as the run would have, or say what differs."""

import pytest
from cases import in_release
from tracked_scripts import train, train_until

from outlast.errors import EXIT_REFUSED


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
