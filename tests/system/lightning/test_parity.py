"""`survive(trainer).fit` matches plain Lightning, and resumes and heals are bitwise identical."""

from collections import UserDict
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import lightning as L
import pytest
import torch
from cases import by_check
from forked import EXACT, FRAMEWORKS, OUTLAST
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from lightning.pytorch.cli import SaveConfigCallback
from lightning.pytorch.utilities import rank_zero_only, rank_zero_warn
from lightning_programs import PROGRAMS, Interrupts, ListLogger, Plain, Rows, fit, hook_recorder, outcome
from lightning_ranks import DropsBatches, StacksLists
from lightning_ranks import train as train_with_logs
from parity.healing import InProcessHeal
from paths import PROGRAMS_DIR
from shown_evaluations import shown_evaluations
from torch.utils.data import DataLoader, default_collate

from outlast.config.context.launch_context import launch_context
from outlast.config.context.rank_plan import RankPlan
from outlast.errors import EXIT_REFUSED, EXIT_STOPPED
from outlast.lightning import survive
from outlast.lightning.logs.leader import LeaderRole

pytestmark = pytest.mark.filterwarnings("ignore")
HEALED = (
    "NormalizesLate",
    "Queues",
    "Shrinks",
    "NormalizedTeacher",
    "Half",
    "HalfAdversarial",
    "Streams",
    "StreamsEndlessly",
    "Shards",
)
CASES = by_check(
    [("Collects", 3)],
    release=[(name, 3) for name in ("Collects", "EpochHooks", "Counts", "Finetunes")],
    full=[(name, k) for name in PROGRAMS for k in (3, 1)],
)


def plain(trainer: L.Trainer) -> L.Trainer:
    return trainer


def assert_same(found: Any, expected: Any, rtol: float = 0.0) -> None:
    """Compare nested values, numbers up to a relative tolerance."""
    if isinstance(expected, dict):
        assert found.keys() == expected.keys()
        found, expected = [found[key] for key in expected], [*expected.values()]
    if isinstance(expected, list | tuple):
        assert len(found) == len(expected)
        for a, b in zip(found, expected, strict=True):
            assert_same(a, b, rtol)
    elif isinstance(expected, float | torch.Tensor):
        a, b = torch.as_tensor(found), torch.as_tensor(expected)
        assert a.dtype == b.dtype and (a - b).abs().max() <= rtol * b.abs().max(), (found, expected)
    else:
        assert found == expected


@pytest.mark.parametrize("name, k", CASES)
def test_hooks_logs_and_weights_are_those_of_plain_lightning(tmp_path: Path, name: str, k: int) -> None:
    results = []
    for wrap in (survive, plain):
        calls: list[Any] = []
        trainer = fit(PROGRAMS[name], tmp_path, k, wrap, [hook_recorder(calls)], logger=ListLogger(calls))
        if "Late" in name or name in ("Queues", "Shrinks"):  # the earlier batches of one step are computed again
            calls = [call for call in calls if call[0] != "on_before_backward"]
        results.append([[call[0] for call in calls], calls, outcome(trainer)])
    assert_same(*results, rtol=1e-3)


@pytest.mark.parametrize(("mode", "interval"), [("min", 1.0), ("max", 4)])
def test_the_dashboard_has_the_step_of_the_best_checkpoint(tmp_path: Path, mode: str, interval: float) -> None:
    saver = ModelCheckpoint(monitor="val", mode=mode, filename="{step}", auto_insert_metric_name=False)
    trainer = fit(Plain, tmp_path, 3, extra=[saver], enable_checkpointing=True, val_check_interval=interval)
    best = {"name": "val", "step": int(Path(saver.best_model_path).stem), "value": saver.best_model_score}
    assert shown_evaluations(tmp_path).best(trainer.global_step) == best


@pytest.mark.parametrize("name, k", CASES)
def test_resumes_are_bitwise_identical(tmp_path: Path, name: str, k: int) -> None:
    expected = outcome(fit(PROGRAMS[name], tmp_path / "once", k))
    for step in (3, 7) if k == 3 else (7, 17):  # at the end of an epoch, and within one
        with pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
            fit(PROGRAMS[name], tmp_path / "stopped", k, extra=[Interrupts(step)])
    assert_same(outcome(fit(PROGRAMS[name], tmp_path / "stopped", k)), expected)


def test_a_resume_restores_the_closure_of_a_lambda_callback(tmp_path: Path) -> None:
    class Decays(Plain):
        def configure_callbacks(self) -> Any:
            count = 0

            def decay(trainer: Any, module: Any, *_: Any) -> None:
                nonlocal count
                count += 1
                module.weight = 0.9**count

            return LambdaCallback(on_before_optimizer_step=decay)

    train = partial(fit, Decays, tmp_path, 3, max_epochs=2)
    with pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
        train(extra=[Interrupts(2)])
    assert_same(outcome(train()), outcome(train(plain)), rtol=1e-3)


@pytest.mark.parametrize("name", by_check(["HalfAdversarial"], full=HEALED))
def test_a_group_that_heals_and_replays_matches_one_process(tmp_path: Path, name: str) -> None:
    train = partial(fit, PROGRAMS[name], k=3, max_steps=8)
    expected = outcome(train(tmp_path / "alone"))
    with closing(InProcessHeal(3 if "Adversarial" in name else 4)) as heal:  # one step before the donor stops
        with heal.donating(), pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
            train(tmp_path / "donor", extra=[Interrupts(5)])
        with heal.joining(replays=True):
            assert_same(outcome(train(tmp_path / "joiner")), expected)
    assert any('"replayed":1' in log.read_text() for log in tmp_path.glob("joiner/_outlast/events/*"))


def test_shared_batches_have_a_hooks_edits_of_a_mapping(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Edits(Plain):
        def loader(self) -> Any:  # transformers' collators return a UserDict
            return DataLoader(Rows(), 4, collate_fn=lambda rows: UserDict(enumerate(default_collate(rows))))

        def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
            batch[1] = -batch[1]

    expected = outcome(fit(Edits, tmp_path, 3, plain, max_epochs=2))
    monkeypatch.setattr("outlast.lightning.session._is_replicated", lambda *_: True)
    assert_same(outcome(fit(Edits, tmp_path, 3, max_epochs=2)), expected, rtol=1e-3)


@pytest.mark.parametrize("kind", [StacksLists, DropsBatches])
def test_a_group_reads_lists_and_skips_batches_as_lightning_does(
    kind: type, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = train_with_logs(kind, 3, tmp_path, plain)
    monkeypatch.setattr("outlast.lightning.session._is_replicated", lambda *_: True)
    assert_same(train_with_logs(kind, 3, tmp_path, survive), expected, rtol=1e-3)


def test_an_explicit_directory_rejects_another_experiment(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    fit(Plain, tmp_path, 2, max_steps=1)
    with pytest.raises(SystemExit, match=str(EXIT_REFUSED)):
        fit(partial(Plain, 0.5), tmp_path, 2, max_steps=1)
    assert "weight" in capsys.readouterr().err


def test_a_module_without_an_optimizer_is_fitted(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    class Untrained(Plain):
        def configure_optimizers(self) -> None:
            return None

    found = outcome(fit(Untrained, tmp_path, 1, max_steps=2))
    assert "`max_steps=2` reached" in caplog.text
    assert_same(found, outcome(fit(Untrained, tmp_path, 1, plain, max_steps=2)))


def test_a_group_warns_until_the_leader_is_known(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(launch_context, "plan", RankPlan(incarnation="launched"))
    monkeypatch.setattr(rank_zero_only, "rank", 0)
    leading = LeaderRole(L.Trainer(accelerator="cpu", logger=False))
    with pytest.warns(UserWarning) as caught, leading.during_fit():
        rank_zero_warn("before")
        leading.update(Mock(leadership=("", ()), is_leader=False, is_leader_group=False))
        rank_zero_warn("after")
    assert [str(warning.message) for warning in caught] == ["before"]


@pytest.mark.parametrize(
    ("previous_leader", "is_logged"), [("g2:a", True), ("g1:a", False), ("", False)], ids=["lost", "alive", "replayed"]
)
def test_a_new_leader_logs_the_previous_step_only_for_a_lost_one(
    previous_leader: str, is_logged: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outlast.lightning.logs.leader.import_for", Mock())
    monkeypatch.setattr("outlast.lightning.logs.leader.package_of", Mock())
    role, log = LeaderRole(Mock(loggers=[], callbacks=[], checkpoint_callbacks=[])), Mock()
    role.update(Mock(leadership=(previous_leader, ()), is_leader=False))
    role._buffering(log)({"loss": 1.0}, 7)
    role.update(Mock(leadership=("g0:b", ("g0:b", "g1:a")), is_leader=True))
    assert log.called is is_logged


def test_the_first_leader_writes_the_config_of_lightning_cli(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(launch_context, "plan", RankPlan(incarnation="launched"))
    monkeypatch.setattr(rank_zero_only, "rank", 0)
    parser = Mock(save=lambda config, path, **_: Path(path).write_text(config))
    callback = SaveConfigCallback(parser, cast(Any, "seed: 1"))
    trainer = L.Trainer(default_root_dir=tmp_path, accelerator="cpu", logger=False, callbacks=[callback])
    role = LeaderRole(trainer)
    with role.during_fit():
        callback.setup(trainer, Plain(), "fit")
        assert not (tmp_path / "config.yaml").exists()
        role.update(Mock(leadership=("", ()), is_leader=True))
    assert (tmp_path / "config.yaml").read_text() == "seed: 1"


def launch(directory: Path, name: str, k: int) -> None:
    """Train a program on two groups, of which one is killed."""
    words = [*OUTLAST, "launch", PROGRAMS_DIR / "lightning_programs.py", "--groups=2", *EXACT, "--run-dir=run"]
    words += ["--fault_tolerance.min_replica_size=2", "--fault_tolerance.detection=0.2", "--", name, str(k)]
    FRAMEWORKS.record(directory / "groups", words, MOMENTS=f"0:{8 if k == 3 else 17}:reduced", STRUCK=".")


@pytest.mark.parametrize(
    "name, k", by_check([("Plain", 3)], full=[*((name, 3) for name in PROGRAMS), ("Teacher", 1), ("Counts", 1)])
)
@pytest.mark.essential
def test_groups_with_a_kill_match_one_process(tmp_path: Path, name: str, k: int) -> None:
    launch(tmp_path, name, k)
    output = (tmp_path / "groups/out.txt").read_text()
    assert (tmp_path / "groups/code").read_text() == "0" and "Traceback" not in output, output
    assert [*(tmp_path / "groups").glob("*:reduced")], "a group was killed"
    assert_same(torch.load(tmp_path / "groups/outcome.pt"), outcome(fit(PROGRAMS[name], tmp_path / "alone", k)))


@pytest.mark.parametrize("k", by_check([2], release=[1]))
def test_a_gradient_that_a_hook_repairs_is_applied(tmp_path: Path, k: int) -> None:
    class Repairs(Plain):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            penalty = self.head.bias.sum() * (torch.nan if batch_idx in (0, 3) else 0.0)
            return super().training_step(batch, batch_idx) + penalty

        def on_before_optimizer_step(self, optimizer: Any) -> None:
            for p in self.parameters():
                cast(Any, p.grad).nan_to_num_()

    found, expected = (
        fit(Repairs, tmp_path, k, wrap, max_epochs=1).lightning_module.state_dict()
        for wrap in (partial(survive, exact=False), plain)
    )
    torch.testing.assert_close(found, expected)
