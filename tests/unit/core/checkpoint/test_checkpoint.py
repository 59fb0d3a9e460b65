"""Tests that a checkpoint either restores the state bitwise or is rejected, under kills and disk failures."""

import contextlib
import json
import os
import random
import resource
import signal
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from random_json import random_value
from tiny_runs import digests_of, events_of, tiny_config, tiny_trainer, trained
from torch import Tensor

from outlast.core.checkpoint import manager, retention, state_dict
from outlast.core.checkpoint.writer import write_checkpoint_files
from outlast.core.engine.engine import Engine
from outlast.core.gradients.numerics.tensor_hash import tensor_bytes
from outlast.core.lifecycle import takeover
from outlast.core.parallel import Ranks
from outlast.core.run_dir import checkpoint_files
from outlast.errors import DataError, UnsavedError, UserError
from outlast.trainer import Trainer
from outlast.trainer.config import Config
from outlast.trainer.corpus import prepare
from outlast.trainer.evaluation import Evaluator
from outlast.trainer.launching.worker import run_rank
from outlast.utils.files import atomic_fs
from outlast.utils.processes import signals

TENSORS = "shard-00001-model-00001-of-00001.safetensors"
FILES = (TENSORS, "state.json", "config.toml", "manifest.json")


def make_state(seed: int) -> dict[str, Tensor]:
    """Return a small state with typical names."""
    g = torch.Generator().manual_seed(seed)
    return {
        "model.a.weight": torch.randn(3, 5, generator=g),
        "model.b": torch.randn(7, generator=g).bfloat16(),
        "optimizer.a.weight.exp_avg": torch.randn(3, 5, generator=g),
        "optimizer.a.weight.step": torch.tensor(float(seed)),
    }


def save(directory: Path, step: int, state: dict[str, Tensor], meta: dict[str, Any], keep: int) -> int:
    """Write a checkpoint as a single rank, and prune the ones that it supersedes."""
    texts = {"state.json": json.dumps(meta), "config.toml": "[training]\n"}
    size = write_checkpoint_files(directory, step, state, texts, Ranks())
    retention.prune(directory, step, keep)
    return size


def flip(file: Path, at: int, bit: int = 0) -> None:
    """Flip one bit of a file."""
    data = bytearray(file.read_bytes())
    data[at % len(data)] ^= 1 << bit
    file.write_bytes(data)


def stop_after(config: Config, step: int) -> str:
    """Train with a stop requested during `step`, and return the digest after that step."""
    trainer = tiny_trainer(config)
    trainer.begin()
    while trainer.more():
        trainer._outlast_engine.stop.requested = trainer.step + 1 == step
        trainer.train_step()
    trainer.finish()
    assert trainer.step == step
    return state_dict.digest(trainer.state())


# --- State and digests -----------------------------------------------------------------------------


def test_checkpoint_restores_the_state_bitwise(tmp_path: Path):
    state = make_state(1)
    size = save(tmp_path, 4, state, {"fact": 1}, keep=0)
    saved = state_dict.newest(tmp_path)
    assert saved is not None
    assert (saved.step, saved.meta) == (4, {"fact": 1})
    assert state_dict.digest(saved.tensors()) == state_dict.digest(state)
    assert saved.tensors(model_only=True).keys() == {"model.a.weight", "model.b"}
    assert size == sum((saved.path / name).stat().st_size for name in FILES[:3])


@given(st.sampled_from(sorted(make_state(1))), st.integers(0, 14), st.sampled_from(["bit", "name", "dtype", "shape"]))
@settings(max_examples=30, deadline=None)
def test_digest_detects_a_change_of_value_name_dtype_or_shape(name: str, at: int, what: str):
    state = make_state(1)
    other = {k: v.clone() for k, v in state.items()}
    assert state_dict.digest(other) == state_dict.digest(dict(reversed(other.items()))) == state_dict.digest(state)
    t = other[name]
    match what:
        case "bit":
            tensor_bytes(t)[at % (t.numel() * t.element_size())] ^= 1
        case "name":
            other[f"{name}x"] = other.pop(name)
        case "dtype":
            other[name] = t.view(torch.int16 if t.dtype == torch.bfloat16 else torch.int32)
        case _:
            other[name] = t.unsqueeze(0)
    assert state_dict.digest(other) != state_dict.digest(state)


def test_slice_digests_cover_the_entire_state():
    """Any difference between two groups is detected within as many steps as the state has MiB."""
    state = {"model.a": torch.zeros(300_000), "model.b": torch.zeros(7), "optimizer.c": torch.zeros(500_000)}
    slices = 4
    original = [state_dict.slice_digest(state, step) for step in range(slices)]
    assert [state_dict.slice_digest(state, step + 3 * slices) for step in range(slices)] == original
    for name, at in [
        ("model.a", 0),
        ("model.a", 299_999),
        ("model.b", 3),
        ("optimizer.c", 0),
        ("optimizer.c", 499_999),
    ]:
        state[name][at] = 1e-30
        found = [state_dict.slice_digest(state, step) for step in range(slices)]
        assert sum(a != b for a, b in zip(found, original, strict=True)) == 1
        state[name][at] = 0


@pytest.mark.parametrize("wrong", ["missing", "more", "shape", "dtype"])
def test_mismatched_state_is_rejected_without_partial_copy(wrong: str):
    into, source = make_state(1), make_state(2)
    before = state_dict.digest(into)
    last = max(source)
    match wrong:
        case "missing":
            del source[last]
        case "more":
            source["model.z"] = torch.zeros(1)
        case "shape":
            source[last] = source[last].reshape(1, -1)
        case _:
            source[last] = source[last].double()
    with pytest.raises(DataError, match="model.z" if wrong == "more" else last):
        state_dict.copy_state(into, source, "a peer")
    assert state_dict.digest(into) == before


def test_a_tied_weight_is_saved_once(tmp_path: Path):
    trainer = tiny_trainer(tiny_config(tmp_path, model={"tie_embeddings": "yes"}))
    names = set(trainer.state())
    assert "model.tok_embeddings.weight" in names
    assert not any("output.weight" in name for name in names)
    assert {k.split(".", 1)[0] for k in names} == {"model", "optimizer"}
    assert len([k for k in names if k.endswith("exp_avg")]) == len(trainer.params)


# --- Stop and resume -------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def reference_digests(tmp_path_factory: pytest.TempPathFactory) -> dict[int, str]:
    """Return the digests of the uninterrupted tiny run."""
    config = tiny_config(tmp_path_factory.mktemp("straight"))
    trained(config)
    return digests_of(config)


@pytest.mark.parametrize("step", [1, 2, 5])
def test_stopped_and_resumed_run_matches_the_uninterrupted_run(
    tmp_path: Path, reference_digests: dict[int, str], step: int
):
    config = tiny_config(tmp_path)
    assert stop_after(config, step) == reference_digests[step]
    assert not checkpoint_files.find_corruption(tmp_path, step)
    assert checkpoint_files.done_marker(tmp_path) is None
    again = tiny_trainer(config)
    again.begin()
    assert (again.step, state_dict.digest(again.state())) == (step, reference_digests[step])
    while again.more():
        again.train_step()
    again.finish()
    assert digests_of(config) == reference_digests
    done = checkpoint_files.done_marker(tmp_path)
    assert done is not None and (done["step"], done["digest"]) == (6, reference_digests[6])
    rates = {e["step"]: e["lr"] for e in events_of(config, "commit")}
    assert [rates[s] for s in (1, 2)] == [1.5e-3, 3e-3]  # the schedule has no state that a resume could reset
    assert rates[6] == pytest.approx(3e-4)


def test_consecutive_skipped_updates_survive_a_resume(tmp_path: Path):
    config = tiny_config(tmp_path, training={"max_skipped_steps": 3})
    trainer = tiny_trainer(config)
    trainer._outlast_engine.consecutive_skips = trainer._outlast_engine.step = 2
    trainer.finish()
    again = tiny_trainer(config)
    again.begin()
    assert (again.step, again._outlast_engine.consecutive_skips) == (2, 2)


@pytest.fixture
def handlers() -> Iterator[None]:
    """Restore the signal handlers that `run_rank` replaces."""
    before = {number: signal.getsignal(number) for number in signals.STOP_SIGNALS}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


class Signalled(Trainer):
    """A trainer that signals itself during its second step."""

    numbers: Sequence[signal.Signals] = (signal.SIGTERM,)

    def loss(self, batch: Tensor) -> tuple[Tensor, int]:
        if self.step == 1 and not self._outlast_engine.stop.requested:
            for number in self.numbers:
                os.kill(os.getpid(), number)
        return super().loss(batch)


class Interrupted(Signalled):
    """A trainer that receives Ctrl-C twice."""

    numbers = (signal.SIGINT, signal.SIGINT)


@pytest.mark.usefixtures("handlers")
def test_second_interrupt_exits_immediately_and_reports_the_loss(
    tmp_path: Path, capfd: Any, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(signals, "ONE_PRESS_S", 0.0)
    config = tiny_config(tmp_path, checkpoint={"interval": 100}, job={"trainer": f"{__name__}:Interrupted"})
    assert run_rank(config, "interrupted") == 3
    assert capfd.readouterr().err.endswith("steps since the last checkpoint are lost\n")
    assert [(e["code"], e["step"]) for e in events_of(config, "exit")] == [(3, 1)]


def test_resume_with_different_settings_is_rejected_and_names_them(tmp_path: Path):
    stop_after(tiny_config(tmp_path), 2)
    for section, changes, message in [
        ("training", {"seed": 1}, "training.seed = 0, this run has 1"),
        ("optimizer", {"lr": 0.5}, "optimizer.lr = 0.003, this run has 0.5"),
        ("model", {"dim": 64}, "model.dim = 32, this run has 64"),
    ]:
        with pytest.raises(UserError, match=message) as e:
            trained(tiny_config(tmp_path, **{section: changes}))
        assert e.value.exit_code == 2
        assert "\n" not in str(e.value)
    (tmp_path / "other.txt").write_text("another text " * 200)
    prepare([tmp_path / "other.txt"], tmp_path / "other")
    with pytest.raises(UserError, match=r"trained with corpus = .* --allow-change corpus"):
        trained(tiny_config(tmp_path, data={"path": str(tmp_path / "other")}))
    with pytest.raises(UserError, match=r"--allow-change 'samples held out'$"):
        trained(tiny_config(tmp_path, validation={"enable": True, "samples": 4}))
    assert checkpoint_files.newest_step(tmp_path) == 2
    manifest = checkpoint_files.checkpoint_path(tmp_path, 2) / "manifest.json"
    manifest.write_text(json.dumps({**json.loads(manifest.read_text()), "format": 1}))
    with pytest.raises(UserError, match="has format 1, but this version of outlast reads format 2: resume with the"):
        trained(tiny_config(tmp_path))


@pytest.mark.usefixtures("handlers")
@pytest.mark.parametrize("enable", [True, False])
def test_restarting_a_finished_run_does_nothing(tmp_path: Path, enable: bool):
    config = tiny_config(tmp_path, checkpoint={"enable": enable})
    assert run_rank(config, "first") == 0
    before = {p: p.stat().st_mtime_ns for p in tmp_path.rglob("*") if p.is_file()}
    assert run_rank(config, "late") == 0
    after = {p: p.stat().st_mtime_ns for p in tmp_path.rglob("*") if p.is_file() and "late" not in p.name}
    assert after == before
    assert [e["reason"] for e in events_of(config, "exit")][1].endswith("is finished (step 6): nothing to do")
    assert run_rank(tiny_config(tmp_path, checkpoint={"enable": enable}, training={"seed": 7}), "other") == 2
    assert (checkpoint_files.newest_step(tmp_path) == 6) is enable


@pytest.mark.usefixtures("handlers")
def test_rejected_resume_prints_one_line_and_emits_an_exit_event(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    config = tiny_config(tmp_path)
    stop_after(config, 2)
    assert run_rank(tiny_config(tmp_path, training={"seed": 1}), "other") == 2
    err = capsys.readouterr().err
    assert err.startswith("outlast: ") and err.count("\n") == 1
    assert [(e["code"], e["life"]) for e in events_of(config, "exit")] == [(2, "other")]


# --- Damage ----------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def two_checkpoints(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a run directory with two intact checkpoints."""
    directory = tmp_path_factory.mktemp("two")
    for step in (2, 4):
        save(directory, step, make_state(step), {"step": step}, keep=0)
    return directory


@given(st.sampled_from(FILES), st.integers(0, 10**6), st.integers(0, 7))
@settings(max_examples=100, deadline=None)
def test_any_flipped_bit_is_found(two_checkpoints: Path, name: str, at: int, bit: int):
    file = checkpoint_files.checkpoint_path(two_checkpoints, 4) / name
    original = file.read_bytes()
    try:
        flip(file, at, bit)
        assert checkpoint_files.find_corruption(two_checkpoints, 4)
        assert checkpoint_files.newest_step(two_checkpoints) == 2
    finally:
        file.write_bytes(original)
    assert checkpoint_files.newest_step(two_checkpoints) == 4


@pytest.mark.parametrize("name", FILES)
def test_a_missing_or_shortened_file_is_found(two_checkpoints: Path, name: str):
    file = checkpoint_files.checkpoint_path(two_checkpoints, 4) / name
    original = file.read_bytes()
    for damage in (lambda: file.unlink(), lambda: file.write_bytes(original[:-2]), lambda: file.write_bytes(b"")):
        damage()
        assert checkpoint_files.newest_step(two_checkpoints) == 2
        file.write_bytes(original)
    assert checkpoint_files.newest_step(two_checkpoints) == 4


def test_a_manifest_of_any_shape_or_size_falls_back_to_the_previous_checkpoint(two_checkpoints: Path):
    file = checkpoint_files.checkpoint_path(two_checkpoints, 4) / checkpoint_files.MANIFEST
    original, rng = file.read_text(), random.Random(0)
    manifest = json.loads(original)
    tables = [{}, manifest["files"] | {"a\0": manifest["files"]["state.json"]}]
    tables += [manifest["files"] | {rng.choice(FILES[:3]): random_value(rng)} for _ in range(30)]
    texts = ["[" * 100_000, "9" * 5000, *(json.dumps(manifest | {"files": table}) for table in tables)]
    try:
        for text in [*texts, *(json.dumps(random_value(rng)) for _ in range(30))]:
            file.write_text(text)
            assert checkpoint_files.newest_step(two_checkpoints) == 2, text[:200]
            assert checkpoint_files.read_metadata(two_checkpoints, 4) is None
        os.truncate(file, 8 << 30)  # sparse
        assert "more than the limit" in checkpoint_files.find_corruption(two_checkpoints, 4)[0]
    finally:
        file.write_text(original)


def test_unrelated_files_in_the_checkpoint_directory_are_ignored(tmp_path: Path):
    save(tmp_path, 2, make_state(2), {}, keep=1)
    for name in ("step-x", "step-", "notes", ".step-00000009"):
        (checkpoint_files.checkpoints_dir(tmp_path) / name).mkdir()
    (checkpoint_files.checkpoints_dir(tmp_path) / "step-00000010").write_text("a file")
    assert checkpoint_files.checkpoint_steps(tmp_path) == [2]
    save(tmp_path, 4, make_state(4), {}, keep=1)
    assert checkpoint_files.checkpoint_steps(tmp_path) == [4]
    assert (checkpoint_files.checkpoints_dir(tmp_path) / "notes").exists()


def test_checkpoint_renamed_to_another_step_is_rejected(tmp_path: Path):
    save(tmp_path, 2, make_state(2), {}, keep=0)
    checkpoint_files.checkpoint_path(tmp_path, 2).rename(checkpoint_files.checkpoint_path(tmp_path, 9))
    assert checkpoint_files.newest_step(tmp_path) is None


# --- Killed writers --------------------------------------------------------------------------------


def test_staging_directory_of_a_live_writer_is_kept(tmp_path: Path):
    with atomic_fs.staging_dir(checkpoint_files.checkpoint_path(tmp_path, 4)) as other:
        save(tmp_path, 2, make_state(2), {}, keep=1)
        assert other.exists()
    assert [p.name for p in checkpoint_files.checkpoints_dir(tmp_path).iterdir()] == ["step-00000002"]


def test_non_leader_that_leaves_mid_run_writes_no_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(takeover, "LAST_CHECKPOINT", replace(takeover.LAST_CHECKPOINT, head_start_s=0.0))
    trainer = tiny_trainer(tiny_config(tmp_path))
    trainer._outlast_engine.step = 3
    trainer._outlast_engine.coordinator.is_leader = False
    trainer.finish()
    assert checkpoint_files.checkpoint_steps(tmp_path) == []


# --- Retention -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("rules", "gone"),
    [
        ({"keep": 2}, {103, 200, 310, 400}),
        ({"keep": 1}, {103, 200, 310, 400, 500}),
        ({"keep": 0}, set()),
        ({"keep": 2, "best": 200}, {103, 310, 400}),
        ({"keep": 2, "best": 999}, {103, 200, 310, 400}),
        ({"keep": 1, "every": 300}, {103, 200, 400, 500}),  # 310 is kept in place of 300, as is 600
        ({"keep": 9, "every": 100}, {400}),
    ],
)
def test_which_checkpoints_a_new_one_supersedes(rules: dict[str, int], gone: set[int]):
    """400 is damaged and doesn't count; 700 was skipped as damaged, and will be rewritten."""
    steps = {103, 200, 310, 400, 500, 600, 700}
    assert set(retention.superseded(steps, steps - {400, 700}, 600, **rules)) == gone


def test_damaged_checkpoint_does_not_supersede_an_intact_one(tmp_path: Path):
    """The checkpoint that was just written must stay, although a damaged one has a higher step."""
    save(tmp_path, 30, make_state(1), {}, keep=1)
    flip(checkpoint_files.checkpoint_path(tmp_path, 30) / TENSORS, 100)
    save(tmp_path, 10, make_state(2), {}, keep=1)
    assert checkpoint_files.newest_step(tmp_path) == 10
    save(tmp_path, 20, make_state(3), {}, keep=1)
    assert checkpoint_files.newest_step(tmp_path) == 20


def test_best_checkpoint_is_kept_until_a_better_one_is_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Step 4 would be the best, but its checkpoint fails."""

    def grade(self: Evaluator, loss: float, report: Any = Evaluator.report_validation) -> None:
        report(self, {2: 2.0, 4: 1.0, 6: 4.0, 8: 3.0}.get(self._trainer.step, 9.0))

    monkeypatch.setattr(Evaluator, "report_validation", grade)

    def checkpoint_state(self: Engine, export: Any = Engine.checkpoint_state) -> manager.StateSnapshot:
        if self.step == 4:
            return {"model.bad": torch.zeros(1).to_sparse()}, export(self)[1]
        return export(self)

    monkeypatch.setattr(Engine, "checkpoint_state", checkpoint_state)
    saving = {"interval": 2, "keep_latest_k": 1, "keep_best": True}
    validation = {"enable": True, "interval": 2, "samples": 2}
    config = tiny_config(tmp_path, checkpoint=saving, validation=validation, training={"steps": 8})
    trained(config)
    assert [e["step"] for e in events_of(config, "checkpoint") if e["action"] == "fail"] == [4]
    assert checkpoint_files.checkpoint_steps(tmp_path) == [8, 2]


def test_nothing_is_written_if_checkpoints_are_disabled(tmp_path: Path):
    trained(tiny_config(tmp_path, checkpoint={"enable": False}))
    assert not checkpoint_files.checkpoints_dir(tmp_path).exists()


# --- Write failures --------------------------------------------------------------------------------


@contextlib.contextmanager
def read_only(directory: Path) -> Iterator[None]:
    """Make a directory unwritable for this process, even as root."""
    root = os.geteuid() == 0
    directory.chmod(0o555)
    if root:
        os.seteuid(65534)
    try:
        yield
    finally:
        if root:
            os.seteuid(0)
        directory.chmod(0o755)


@contextlib.contextmanager
def nearly_full() -> Iterator[None]:
    """Limit this process's files to 64 KiB, so that larger writes fail as on a full disk."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 16, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


@pytest.mark.parametrize("failure", ["read-only", "full"])
def test_failed_write_is_reported_and_retried(
    tmp_path: Path, reference_digests: dict[int, str], failure: str, capsys: Any
):
    config = tiny_config(tmp_path)
    trainer = tiny_trainer(config)
    trainer.begin()
    for _ in range(3):
        trainer.train_step()
    with read_only(checkpoint_files.checkpoints_dir(tmp_path)) if failure == "read-only" else nearly_full():
        trainer.train_step()  # due at 4
    output = capsys.readouterr().out
    assert "the checkpoint of step 4 FAILED, the newest is from step 2; retrying at step 5" in output
    assert ("Permission denied" if failure == "read-only" else "File too large") in output
    assert [p.name for p in checkpoint_files.checkpoints_dir(tmp_path).iterdir()] == ["step-00000002"]
    trainer.train_step()
    assert checkpoint_files.checkpoint_steps(tmp_path) == [5, 2]
    trainer.train_step()
    trainer.finish()
    assert checkpoint_files.newest_step(tmp_path) == 6
    assert digests_of(config) == reference_digests
    assert [e["step"] for e in events_of(config, "checkpoint") if e["action"] == "fail"] == [4]


def test_run_stops_after_too_many_unsaved_steps(tmp_path: Path, reference_digests: dict[int, str]):
    config = tiny_config(tmp_path, checkpoint={"max_unsaved_steps": 3})
    trainer = tiny_trainer(config)
    trainer.begin()
    with nearly_full():
        with pytest.raises(
            UnsavedError, match=r"no checkpoint could be written for 3 steps .* resume from the beginning"
        ) as e:
            while trainer.more():
                trainer.train_step()
    assert (e.value.exit_code, trainer.step) == (3, 3)
    trained(config)
    assert digests_of(config) == reference_digests


def test_skipped_checkpoint_is_reported_on_the_console(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    config = tiny_config(tmp_path)
    stop_after(config, 4)
    file = checkpoint_files.checkpoint_path(tmp_path, 4) / "manifest.json"
    file.write_text(json.dumps({**json.loads(file.read_text()), "format": 99}))
    tiny_trainer(config).begin()
    output = capsys.readouterr().out
    assert "skipping the damaged checkpoint of step 4" in output and "format 99" in output and str(file) in output
    assert "resumed from step 2" in output
