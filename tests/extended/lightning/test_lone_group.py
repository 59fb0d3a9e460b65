"""A group without peers computes its batches in Lightning's loop, with the bits of groups that replay them."""

import os
import signal
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from cases import by_check, in_full
from forked import FRAMEWORKS
from holds import Hold
from lightning_programs import PROGRAMS, Plain, fit, outcome
from lightning_ranks import DropsBatches
from parity.healing import InProcessHeal, SolitaryGroup
from paths import PROGRAMS_DIR
from runs import BaseLaunch, Shell, eventually
from shared_session import shared_directory
from torchmetrics import BootStrapper, MeanSquaredError

from outlast.audit import Audit, audit, compare
from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED
from outlast.events import read_events
from outlast.lightning import survive
from outlast.lightning.lone_window import LoneWindow
from tests.system.lightning.test_parity import assert_same

pytestmark = pytest.mark.filterwarnings("ignore")
SCRIPT = str(PROGRAMS_DIR / "lightning_lone.py")


class Resamples(Plain):
    """Has a metric that draws random numbers, which differ in a replay."""

    def __init__(self) -> None:
        super().__init__()
        self.error = BootStrapper(MeanSquaredError(), 2, sampling_strategy="multinomial")

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        self.error.update(self(batch[0]), batch[1])
        return super().training_step(batch, batch_idx)

    def on_train_epoch_end(self) -> None:
        self.log_dict(self.error.compute())


class KeepsActivation(Plain):
    """Leaves an activation in a layer, which a replay doesn't."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.head.input = self.backbone(x)
        return self.head(self.head.input)


def steps_in_loop(program: Any, directory: Path, k: int, exact: bool = False) -> list[int]:
    """Check that a lone group has the results of one with peers. Return the steps that it hasn't replayed."""
    train = partial(fit, program, k=k, wrap=partial(survive, exact=exact))
    counting = mock.patch.object(LoneWindow, "__init__", autospec=True, side_effect=LoneWindow.__init__)
    with closing(InProcessHeal(-1)) as group, group.donating(), counting as windows:
        expected = outcome(train(directory / "peers"))
        assert not windows.called
        with mock.patch.object(SolitaryGroup, "num_groups", 1):
            assert_same(outcome(train(directory / "alone")), expected)
    assert len({each.connection.protocol.lineage for each in group.groups}) == 1
    return [int(call.args[2]) for call in windows.call_args_list]


@pytest.mark.parametrize("k, exact", [(1, False), (2, True), *in_full((1, True), (2, False))])
@pytest.mark.parametrize("name", by_check(["Collects", "Queues", "LateCounter"], full=[*PROGRAMS, "DropsBatches"]))
def test_being_alone_changes_no_bit(name: str, k: int, exact: bool, tmp_path: Path) -> None:
    steps_in_loop(PROGRAMS.get(name, DropsBatches), tmp_path, k, exact)


def test_steps_are_replayed_at_doubling_intervals_and_when_an_epoch_begins(tmp_path: Path) -> None:
    assert {*range(1, 29)} - {*steps_in_loop(Plain, tmp_path, 1)} == {1, 2, 4, 8, 15, 16, 22}


@pytest.mark.parametrize("program", [Resamples, KeepsActivation])
def test_all_steps_are_replayed_if_that_leaves_another_state(program: Any, tmp_path: Path) -> None:
    assert not steps_in_loop(program, tmp_path, 1)


def test_a_write_to_a_weight_is_rejected_in_any_step(tmp_path: Path) -> None:
    class Writes(Plain):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            if self.global_step == 18:
                self.head.weight.detach().mul_(0.5)
            return super().training_step(batch, batch_idx)

    with closing(InProcessHeal(-1)) as group, group.donating(), mock.patch.object(SolitaryGroup, "num_groups", 1):
        with pytest.raises(SystemExit, match=str(EXIT_REFUSED)):
            fit(Writes, tmp_path, 1)


# --- Real processes --------------------------------------------------------------------------------


class LoneLaunch(BaseLaunch):
    """Launches `SCRIPT` in a directory, with `k` batches in a step."""

    server = FRAMEWORKS

    def __init__(self, directory: Path, k: int, groups: int = 1, **options: Any) -> None:
        self.cwd, self._k = directory, k
        super().__init__(directory / "run", groups, **options)

    def _arguments(self, options: list[str], overrides: dict[str, Any]) -> list[str]:
        return [SCRIPT, *options, "--data-parallel=1", "--page=off", "--", str(self._k)]

    def _with_peers(self) -> Path:
        def train(directory: Path) -> None:
            LoneLaunch(directory, self._k, 2, holds=[Hold(step, groups=2) for step in range(12)]).end_in_order()

        return shared_directory("lone-lightning", self._k, train)

    def reference(self, **trajectory: Any) -> Audit:
        return audit(read_events(self._with_peers() / "run"))

    def check_result(self) -> None:
        """Check that the run ends like that of two groups, which replay every batch."""
        output = self.end_in_order()
        assert "Traceback" not in output, output
        assert_same(torch.load(self.cwd / "outcome.pt"), torch.load(self._with_peers() / "outcome.pt"))
        report = audit(self.events())
        assert not report.broken and compare(report, self.reference()).same


def window_at_gate(directory: Path) -> str:
    waiting = directory / "waiting"
    return eventually(lambda: waiting.exists() and waiting.read_text(), "a batch waits at the gate")


@pytest.mark.parametrize("k, is_paused", [(4, False), (4, True), *in_full((1, False), (1, True))])
def test_a_group_that_joins_in_mid_step_gets_a_committed_state(k: int, is_paused: bool, tmp_path: Path) -> None:
    (tmp_path / "gate").touch()
    run = LoneLaunch(tmp_path, k, holds=[Hold(8, groups=2)], held=True)
    run.allow(10)
    assert window_at_gate(tmp_path) == "LoneWindow"
    run.join()
    eventually(lambda: any(e["group"] == 1 for e in run.events("start")), "g1 starts")
    if is_paused:  # until the lighthouse has reported it absent, which fails an ordinary attempt
        run.kill(0, signal.SIGSTOP)
        eventually(lambda: any(e["group"] == 1 for e in run.events("quorum")), "a quorum without g0")
        run.kill(0, signal.SIGCONT)
    (tmp_path / "gate").unlink()
    run.wait_step(9)
    run.leave("g0")  # so that the results are the joiner's
    run.release()
    run.check_result()
    assert any(e["group"] == 1 and e["step"] >= 7 for e in run.events("heal"))


@pytest.mark.parametrize("k", [4, *in_full(1)])
def test_a_stop_in_mid_step_keeps_a_committed_state(k: int, tmp_path: Path) -> None:
    (tmp_path / "gate").touch()
    run = LoneLaunch(tmp_path, k)
    assert window_at_gate(tmp_path) == "LoneWindow"
    os.kill(run.pid, signal.SIGTERM)
    assert ("abandoning step 7" in run.end_in_order(EXIT_STOPPED)) == (k > 1)
    LoneLaunch(tmp_path, k).check_result()


def test_a_single_process_undoes_the_batches_of_an_abandoned_step(tmp_path: Path) -> None:
    (tmp_path / "gate").touch()
    process = Shell(tmp_path / "stopped.txt", f"python {SCRIPT} 4", tmp_path, server=FRAMEWORKS)
    assert window_at_gate(tmp_path) == "LocalWindow"
    os.kill(process.pid, signal.SIGTERM)
    assert process.end() == EXIT_STOPPED and "abandoning step 7" in process.output(), process.output()
    for directory in (tmp_path, tmp_path / "once"):
        assert FRAMEWORKS.record(directory, [SCRIPT, 4]) == EXIT_OK
    assert_same(torch.load(tmp_path / "outcome.pt"), torch.load(tmp_path / "once/outcome.pt"))
