"""A script with its own loops that hangs, diverges or has a typo while nobody watches."""

import re
from pathlib import Path

import pytest
from forked import outlast
from own_loops.forks import KILLED, Script

from outlast.core.events import read_events
from outlast.core.replication.lighthouse.hang_limits import MIN_IDLE_S, idle_limit
from outlast.core.run_dir import checkpoint_files
from outlast.errors import EXIT_FAILED, EXIT_OK, EXIT_REFUSED
from outlast.programs.loops import finite_weights
from tests.system.programs.loops.test_launch import SETUP, launch, plain_result, write

HANG = """
for epoch in range(3):
    for i, x in enumerate(loader):
        update(x)
        hang_once((epoch, i) == (1, 2))
finish(model)
"""
HANG_ONCE = """
import time
def hang_once(is_due, rank="0"):
    marker = f"{os.environ.get('FAULTS')}/hang"
    if is_due and "FAULTS" in os.environ and os.environ.get("RANK", "0") == rank and not os.path.exists(marker):
        os.mknod(marker)
        time.sleep(3600)
"""


def test_a_hang_is_ended_with_its_stack_and_changes_no_bit(tmp_path: Path) -> None:
    write(tmp_path, HANG_ONCE + HANG)
    code, out = launch(tmp_path, "--fault_tolerance.microbatch_timeout_ms=2000")
    assert code == EXIT_OK and "in hang_once" in out and "it was hung; restarting" in out, out
    line = (tmp_path / "train.py").read_text().splitlines().index("        time.sleep(3600)") + 1
    assert f" s at train.py:{line}, so it is killed" in out, out
    assert (tmp_path / "host" / "result").read_text() == plain_result(tmp_path)


def test_the_limit_follows_the_gaps_and_the_kills() -> None:
    assert [idle_limit(None, 1, 0), idle_limit(5000, 1, 0)] == [MIN_IDLE_S, 5]
    assert [idle_limit(None, 500, 0), idle_limit(None, 1, MIN_IDLE_S)] == [2000, 2 * MIN_IDLE_S]


TYPO = """
for epoch in range(3):
    for i, x in enumerate(loader):
        update(x)
    print(val_los)
finish(model)
"""


def test_a_typo_after_the_first_epoch_costs_no_step(tmp_path: Path) -> None:
    write(tmp_path, TYPO)
    options = f"--checkpoint.store={tmp_path}/store", "--checkpoint.interval=100", "--checkpoint.async_mode=async"
    code, out = launch(tmp_path, *options)
    assert code == EXIT_FAILED and "the same exception at the same place" in out and "1 restart;" in out, out
    assert sum(event["kind"] == "commit" for event in read_events(tmp_path / "host" / "run")) == 6

    write(tmp_path, TYPO.replace("val_los", "epoch"))
    code, out = launch(tmp_path, *options, host="second")
    assert code == EXIT_OK and "resumed from step 6" in out, out
    assert (tmp_path / "second" / "result").read_text() == plain_result(tmp_path)


DIVERGES = """
scale = float(sys.argv[1].removeprefix("--scale=")) if sys.argv[1:] else 1.0
for epoch in range(4):
    for i, x in enumerate(loader):
        update(x * (scale if (epoch, i) == (1, 3) else 1.0))
finish(model)
"""


def test_a_run_that_diverges_fails_and_continues_from_its_last_finite_checkpoint(tmp_path: Path) -> None:
    write(tmp_path, DIVERGES)
    store = f"--checkpoint.store={tmp_path}/store"
    code, out = launch(tmp_path, store, "--", "--scale=nan")
    assert code == EXIT_REFUSED and "with --checkpoint.load_step 8 " in out, out
    assert "the weights aren't finite: step 24" in out and "rejected" not in out, out
    assert not (tmp_path / "host" / "result").exists()
    assert {4, 8} <= {*checkpoint_files.checkpoint_steps(tmp_path / "store")}
    status = outlast("status", str(tmp_path / "store")).stdout
    assert "NaN or infinite weights; the last with finite weights is of step 8" in status, status
    assert re.search("at risk +16 steps", status), status

    code, out = launch(tmp_path, store, "--", "--scale=nan", host="again")
    assert code == EXIT_REFUSED and "with --checkpoint.load_step 8 " in out, out

    code, out = launch(
        tmp_path, store, "--checkpoint.load_step=8", "--allow-change=scale", "--", "--scale=1", host="second"
    )
    assert code == EXIT_OK and "warning" not in out, out
    assert (tmp_path / "second" / "result").read_text() == plain_result(tmp_path)


STAYS_NAN = """
for step in range(12):
    update(torch.randn(4, 4) * (torch.nan if step == 4 else 1.0))
finish(model)
"""


def test_training_ends_once_the_weights_have_stayed_nan(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(finite_weights, "CHECK_INTERVAL_S", 0.0)
    monkeypatch.setattr(finite_weights, "MAX_NON_FINITE_S", 1e-9)
    script = Script(tmp_path, SETUP + STAYS_NAN)
    outcome = script.run(interval=3)
    assert outcome.code == EXIT_REFUSED and "at step 6. To return to step 3," in outcome.output, outcome.output
    outcome = script.run(interval=3, **{"checkpoint.allow_change": [finite_weights.ALLOWED]})
    assert outcome.code == EXIT_OK and outcome.result == script.expected, outcome.output


def test_a_caught_exception_finishes_no_run_whose_weights_are_nan(tmp_path: Path) -> None:
    text = """
try:
    for step in range(12):
        update(torch.randn(4, 4) * (torch.nan if step == 4 else 1.0))
        if model[0].weight.isnan().any():
            raise FloatingPointError
except FloatingPointError:
    finish(model)
"""
    outcome = Script(tmp_path, SETUP + text).run(interval=3, **{"checkpoint.store": str(tmp_path / "store")})
    assert outcome.code == EXIT_REFUSED and "To return to step 3," in outcome.output, outcome.output


HEALTHY = """
model.register_buffer("mask", torch.full((2, 2), -torch.inf).triu(1))
model.register_buffer("unset", torch.tensor(torch.nan))
model.register_buffer("bound", torch.zeros(()))
model.transitions = nn.Parameter(torch.tensor([0.0, -torch.inf]))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
scaler = torch.amp.GradScaler("cpu", init_scale=2.0**127)
for epoch in range(3):
    for x in loader:
        optimizer.zero_grad()
        scaler.scale(100 * model(x).square().mean()).backward()
        scaler.step(optimizer), scaler.update(), stepped()
        model.bound.fill_(torch.inf)
assert scaler.get_scale() < 2.0**125, "no update was skipped"
finish(model)
"""
RECOVERS = """
for epoch in range(3):
    best = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
    for i, x in enumerate(loader):
        update(x * (torch.nan if (epoch, i) == (1, 2) else 1.0)), stepped()
    if model[0].weight.isnan().any():
        model.load_state_dict(best[0]), optimizer.load_state_dict(best[1])
finish(model)
"""


@pytest.mark.parametrize("text", [HEALTHY, RECOVERS], ids=["masks and skipped updates", "recovery"])
def test_a_script_that_ends_with_finite_weights_succeeds(tmp_path: Path, text: str) -> None:
    script = Script(tmp_path, SETUP + text)
    first, second = script.run(fault_after=11), script.run()
    assert (first.code, second.code, second.result) == (KILLED, EXIT_OK, script.expected), second.output
    assert ("NaN" in first.output + second.output) == (text is RECOVERS), first.output
