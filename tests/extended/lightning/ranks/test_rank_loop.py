"""With `--data-parallel N`, a Lightning program sees what rank 0 sees under real DDP."""

import os
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist
from cases import by_check, in_full
from forked import FRAMEWORKS, OUTLAST
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import LearningRateFinder
from lightning.pytorch.tuner import Tuner
from lightning.pytorch.utilities import CombinedLoader
from lightning.pytorch.utilities.signature_utils import is_param_in_hook_signature
from lightning_programs import Plain, Rows, RowStream
from lightning_ranks import BATCH_HOOKS, PROGRAMS, DropsBatches, train, train_case
from parity.healing import InProcessHeal
from paths import PROGRAMS_DIR, ROOT
from shared_session import shared_directory
from torch._dynamo import convert_frame
from torch.distributed import all_gather, get_rank
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader, Subset, WeightedRandomSampler

from outlast.errors import EXIT_OK, EXIT_STOPPED
from outlast.lightning import survive
from outlast.lightning.trainer import detach
from outlast.programs.api.checks import collectives
from outlast.utils.batch_multiplier import BATCH_MULTIPLIER, DATA_PARALLEL

pytestmark = pytest.mark.filterwarnings("ignore")
SCRIPT = str(PROGRAMS_DIR / "lightning_ranks.py")
NAMES = (
    *BATCH_HOOKS,
    *("WritesInStep", "LogsInHooks", "EditsBatches", "ReadsCounts", "UsesMetrics", "StacksLists", "UsesProcessGroup"),
    *("EndsEpochs", "Normalizes", "Clamps", "LateCounter", "LateSchedule", "EpochHooks"),
    *("AveragesNormalized", "AveragesSynced"),
)
CASES = {2: [f"{name}-{k}" for name in NAMES for k in (1, 2)], 3: [f"{name}-3" for name in NAMES]}
assert_close = partial(torch.testing.assert_close, rtol=1e-4, atol=1e-5)
assert_identical = partial(torch.testing.assert_close, rtol=0, atol=0)
with_outlast = partial(survive, exact=False)


@pytest.fixture(autouse=True)
def differences(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Train as on two ranks with all differences from DDP allowed, and return the warnings about them."""
    monkeypatch.setenv(DATA_PARALLEL, "2")
    monkeypatch.delenv("PL_GLOBAL_SEED", raising=False)
    monkeypatch.setattr("outlast.programs.api.checks.collectives.require_parity", lambda *_: None)
    monkeypatch.setattr("outlast.programs.api.checks.collectives._warned", warned := set[str]())
    return warned


def under_ddp(case: str, ranks: int) -> dict[str, Any]:
    words = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"]
    words += [SCRIPT, *CASES[ranks]]
    run = shared_directory(
        "rank-loop", str(ranks), lambda path: FRAMEWORKS.record(path, words, GLOO_SOCKET_IFNAME="lo")
    )
    assert (run / "code").read_text() == str(EXIT_OK), (run / "out.txt").read_text()[-5000:]
    return torch.load(run / f"{case}.pt")


@pytest.mark.parametrize("ranks, case", [(n, case) for n in by_check([2], full=[2, 3]) for case in CASES[n]])
def test_weights_and_logs_are_those_of_rank_0(
    ranks: int, case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, differences: set[str]
) -> None:
    monkeypatch.setenv(DATA_PARALLEL, str(ranks))
    assert_close(train_case(case, tmp_path, with_outlast), under_ddp(case, ranks))
    assert bool(differences) == case.startswith("UsesProcessGroup"), differences


@pytest.mark.parametrize(
    "case, flags, devices",
    [
        ("LogsInHooks-1", [], 1),
        ("UsesProcessGroup-2", [], 2),
        *in_full(("EditsBatches-1", [], 1), ("WritesInStep-1", [], 1), ("UsesMetrics-2", [], 1)),
        *in_full(("UsesProcessGroup-2", ["--ranks-per-group=2"], 2), ("LogsInHooks-2", ["--ranks-per-group=2"], 1)),
    ],
)
def test_a_kill_changes_no_bit(case: str, flags: list[str], devices: int, tmp_path: Path) -> None:
    words = [*OUTLAST, "launch", SCRIPT, "--run-dir=run", "--page=off", "--data-parallel=2", "--groups=2", *flags]
    words += ["--fault_tolerance.min_replica_size=2", "--", case]
    FRAMEWORKS.record(run := tmp_path / "groups", words, MOMENTS="0:4:reduced", STRUCK=".", DEVICES=str(devices))
    assert (run / "code").read_text() == str(EXIT_OK) and [*run.glob("*:reduced")], (run / "out.txt").read_text()
    found, expected = torch.load(run / f"{case}.pt"), train_case(case, tmp_path, with_outlast)
    assert_identical([found["weights"], found["last"]], [expected["weights"], expected["last"]])


class Weighted(Plain):
    def loader(self) -> Any:
        return DataLoader(Rows(), 4, sampler=WeightedRandomSampler(range(1, 27), 26))


class GatherLayer(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, own: torch.Tensor) -> Any:
        all_gather(parts := [torch.zeros_like(own) for _ in range(dist.get_world_size())], own)
        dist.gather_object(dist.get_backend(), None if get_rank() else [None, None])
        return tuple(parts)

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> Any:
        dist.reduce_scatter(own := torch.empty_like(gradients[0]), [*gradients])
        return own


class Gathers(Plain):
    """Takes its negatives and its statistics from all ranks."""

    def setup(self, stage: str) -> None:
        self.norm = torch.nn.SyncBatchNorm.convert_sync_batchnorm(torch.nn.BatchNorm1d(1))

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        own = self.norm(self.backbone(batch[0])[:, None])[:, 0]
        parts = GatherLayer.apply(own) if self.trainer.world_size > 1 else [own]
        self.log("parts", float(len(parts)))
        return super().training_step(batch, batch_idx) + (own @ torch.cat(parts).T).logsumexp(1).mean()


RESUMED = (
    *("Streams", "Shards", "Overestimates", "EndsEpochs", "Closure", "Half"),
    *("AveragesNormalized", "AveragesSynced"),
)


@pytest.mark.parametrize("kind", [Weighted, Gathers, *(PROGRAMS[name] for name in RESUMED)])
def test_a_resume_and_a_heal_change_no_bit(kind: type, tmp_path: Path) -> None:
    fit = partial(train, kind, 2, wrap=with_outlast, max_epochs=4, val_check_interval=2)
    expected = fit(tmp_path / "once")["weights"]
    with closing(InProcessHeal(3)) as heal:
        with heal.donating(), pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
            fit(tmp_path / "stopped", stop_at=4)
        with heal.joining(replays=True):
            assert_identical(fit(tmp_path / "joiner")["weights"], expected)
    assert_identical(fit(tmp_path / "stopped")["weights"], expected)


class DividesInSetup(Plain):
    rows: Any = None

    def setup(self, stage: str) -> None:
        if self.rows is None:
            self.rows = Rows()
            self.rows = Subset(self.rows, range(self.global_rank, 20, self.trainer.world_size))

    def loader(self) -> Any:
        return DataLoader(self.rows, 4)


class DividesInPlace(DividesInSetup):
    def __init__(self) -> None:
        super().__init__()
        self.rows = Rows()

    def setup(self, stage: str) -> None:
        self.rows.x = self.rows.x[self.global_rank :: self.trainer.world_size]


class DividesStream(Plain):
    def loader(self) -> Any:
        rank, size = self.global_rank, self.trainer.world_size

        class Share(RowStream):
            def __iter__(self) -> Iterator[Any]:
                return iter([*super().__iter__()][rank::size])

        return DataLoader(Share(), 4)


class SkipsBatches(Plain):
    def training_step(self, batch: Any, batch_idx: int) -> Any:
        return super().training_step(batch, batch_idx) if batch[1].sum() > 0 else None


class GathersBlindly(Plain):
    def training_step(self, batch: Any, batch_idx: int) -> Any:
        return super().training_step(batch, batch_idx) * len(self.all_gather(batch[0])) / 4


UNDIVIDED = ("Plain", "Streams", "Shards")


@pytest.mark.parametrize(
    "kind",
    [
        DividesInSetup,
        DividesInPlace,
        DividesStream,
        DropsBatches,
        SkipsBatches,
        GathersBlindly,
        *(PROGRAMS[name] for name in UNDIVIDED),
    ],
)
def test_undivided_data_is_trained_on_once(kind: type, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fit = partial(train, kind, 2, wrap=with_outlast, use_distributed_sampler=False)
    found = fit(tmp_path / "ranks")
    monkeypatch.delenv(DATA_PARALLEL)
    monkeypatch.setenv(BATCH_MULTIPLIER, "2")
    assert_close(found["weights"], fit(tmp_path / "multiplied")["weights"])


def test_a_batch_that_gathers_sees_one_rank_from_then_on(tmp_path: Path, differences: set[str]) -> None:
    parts = [line["parts"] for line in train(Gathers, 1, tmp_path, with_outlast)["logs"] if "parts" in line]
    assert parts == [2] + [1] * 11 and "calls all_gather in a microbatch" in str(differences)


@pytest.mark.parametrize("is_read", [True, False])
def test_a_ranks_own_attribute_is_named_if_the_loss_reads_it(is_read: bool, tmp_path: Path, differences: Any) -> None:
    class Carries(Plain):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            loss = super().training_step(batch, batch_idx)
            setattr(self, "weight" if is_read else "latest", float(batch[0].std()))
            return loss

    train(Carries, 1, tmp_path, with_outlast)
    assert ["the loss depends on module.weight" in line for line in differences] == [True] * is_read


weights = iter(())
NUMBERS = {
    "range": range(100),
    "loader": DataLoader(range(100)),
    "workers": DataLoader(range(100), num_workers=1, multiprocessing_context="fork"),
    "combined": CombinedLoader([range(100)]),
}


@pytest.mark.parametrize("source", NUMBERS)
@pytest.mark.parametrize("is_global", [True, False])
def test_a_hook_that_advances_an_iterator_is_not_repeated(
    is_global: bool, source: str, tmp_path: Path, differences: set[str]
) -> None:
    global weights

    class Draws(Plain):
        def setup(self, stage: str) -> None:
            self.weights = iter(NUMBERS[source])

        def on_train_batch_end(self, outputs: Any, batch: Any, batch_idx: int) -> None:
            weight = float(tree_leaves(next(weights if is_global else self.weights))[0])
            self.log("weighted", weight * batch[0].std(), sync_dist=True)
            self.log("drawn", weight)

    weights = iter(NUMBERS[source])
    drawn = [line["drawn"] for line in train(Draws, 1, tmp_path, with_outlast)["logs"] if "drawn" in line]
    weights = iter(())  # which ends the worker
    assert drawn == [*range(12)]
    assert "advances the iterator" in str(differences)


def test_a_list_of_rank_0_is_named_if_an_epoch_reduces_a_value(tmp_path: Path, differences: set[str]) -> None:
    class Reduces(PROGRAMS["StacksLists"]):
        def on_train_epoch_end(self) -> None:
            self.log("mean", torch.stack(self.losses).mean(), sync_dist=True)

    train(Reduces, 1, tmp_path, with_outlast, max_epochs=1)
    assert "module.losses covers only rank 0's batches" in str(differences)


def test_effects_that_are_too_large_to_send_cover_all_ranks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outlast.lightning.step.batch_effects.MAX_BYTES", -1)
    monkeypatch.setattr("outlast.lightning.ranks.rank_gradients.MAX_SEPARATE_BYTES", 0)
    assert_close(train_case("UsesMetrics-2", tmp_path, with_outlast), under_ddp("UsesMetrics-2", 2))


def test_a_tuners_callback_gets_the_other_loop(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    def with_tuner(trainer: Any) -> Any:
        trainer.callbacks.insert(0, LearningRateFinder(num_training_steps=2, update_attr=False))
        return with_outlast(trainer)

    train(Plain, 1, tmp_path, with_tuner)
    assert "cover the batches of all ranks" in capfd.readouterr().out


@pytest.mark.parametrize("is_whole", [True, False])
def test_a_compiled_module_fills_and_reads_its_lists(is_whole: bool, tmp_path: Path) -> None:
    class Stacks(PROGRAMS["StacksLists"]):
        log = torch.compiler.disable(Plain.log)  # Dynamo fails to trace it

    def compiling(trainer: Any) -> Any:
        fit = with_outlast(trainer).fit
        return SimpleNamespace(fit=lambda module, **loaders: fit(torch.compile(module, backend="eager"), **loaders))

    class CompilesPart(Stacks):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            return torch.compile(super().training_step, backend="eager")(batch, batch_idx)

    torch.compiler.reset()
    kind, wrap = (Stacks, compiling) if is_whole else (CompilesPart, with_outlast)
    fit = partial(train, max_epochs=2, limit_val_batches=0)
    assert_close(fit(kind, 2, tmp_path / "compiled", wrap), fit(Stacks, 2, tmp_path / "eager", with_outlast))


def test_torch_compile_doesnt_trace_the_recorders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Compiled(PROGRAMS["UsesMetrics"]):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            return torch.compile(super().training_step, backend="eager")(batch, batch_idx)

    has_parameter = torch.compiler.disable(is_param_in_hook_signature)  # Dynamo fails to trace it in `self.log`
    monkeypatch.setattr("lightning.pytorch.core.module.is_param_in_hook_signature", has_parameter)
    traced, compile_frame = set[Path](), convert_frame._compile

    def note_file(code: Any, *args: Any, **kwargs: Any) -> Any:  # a checkpoint couldn't store a mock's calls
        traced.add(Path(code.co_filename))
        return compile_frame(code, *args, **kwargs)

    monkeypatch.setattr(convert_frame, "_compile", note_file)
    torch.compiler.reset()
    assert_close(train(Compiled, 2, tmp_path, with_outlast), under_ddp("UsesMetrics-2", 2))
    assert PROGRAMS_DIR / "lightning_ranks.py" in traced
    assert not [path for path in traced if path.is_relative_to(ROOT / "src")]


def test_a_mean_over_a_skipped_collective_is_named(tmp_path: Path, differences: set[str]) -> None:
    is_initialized = collectives._checked_guard("", dist.is_initialized)  # as a launch wraps them
    world_size = collectives._checked_world_size("world_size", lambda trainer: trainer.world_size)

    class Averages(Plain):
        def on_train_epoch_end(self) -> None:
            total = torch.ones(())
            if is_initialized():
                dist.all_reduce(total)
            self.log("mean", total / world_size(self.trainer))

    train(Averages, 1, tmp_path, with_outlast, max_epochs=1)
    assert "which is 2, but finds torch.distributed uninitialized" in str(differences)


def test_data_that_may_be_divided_by_an_unseen_rank_is_named(tmp_path: Path, differences: set[str]) -> None:
    class DividesByVariable(DividesInPlace):
        def setup(self, stage: str) -> None:
            self.rows.x = self.rows.x[int(os.environ.get("RANK", 0)) :: self.trainer.world_size]

    train(DividesByVariable, 1, tmp_path, with_outlast, max_epochs=1, use_distributed_sampler=False)
    assert "if that hook selects a rank's samples" in str(differences)


def test_a_tuner_logs_before_and_after_fit(tmp_path: Path) -> None:
    module = Plain()
    trainer = Trainer(default_root_dir=tmp_path, accelerator="cpu", max_epochs=1, logger=False)
    tune = partial(Tuner(with_outlast(trainer)).lr_find, module, module.loader(), num_training=3, update_attr=False)
    assert tune().results["loss"]
    trainer.fit(module, module.loader())
    assert "loss_epoch" in trainer.callback_metrics
    trainer.fit_loop.max_epochs = 3
    detach(trainer)  # so that the trial has the trainer's own strategy
    assert tune().results["loss"]
