"""A dataset's digest changes with any stored sample, and with nothing else."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import datasets
import pytest
import torch
from torch.utils.data import ConcatDataset, DataLoader, IterableDataset, Subset, TensorDataset

import outlast
from outlast.audit import audit
from outlast.config.context.launch_context import launch_context
from outlast.core.events import read_events
from outlast.core.events.rollback_log import Rollback
from outlast.core.run_dir.rollback import load_step_key
from outlast.core.run_dir.run_identity import DATASET_ENTRIES
from outlast.programs.data.open_source import was_read_by_index
from outlast.programs.state.fingerprint import dataset as hashing
from outlast.programs.state.fingerprint.dataset import HAS_ABSOLUTE_PATHS, TOO_LARGE, digest_datasets

LENGTH = 1100
KINDS: dict[str, Callable[[torch.Tensor], Any]] = {
    "tensors": lambda labels: DataLoader(TensorDataset(labels.bfloat16(), labels), 8),
    "array": lambda labels: labels.numpy(),
    "rows": lambda labels: [{"ids": [1, label], "text": "a"} for label in labels.tolist()],
    "split": lambda labels: Subset(ConcatDataset([TensorDataset(part) for part in labels.chunk(3)]), range(9, LENGTH)),
    "chats": lambda labels: datasets.Dataset.from_list([{"turns": [{"text": str(n)}]} for n in labels.tolist()]),
}


@pytest.mark.parametrize("kind", KINDS)
def test_one_edited_sample_changes_the_digest(kind: str) -> None:
    edited = torch.arange(LENGTH)
    edited[707] = 0
    first, again, other = (digest_datasets([KINDS[kind](each)]) for each in (*[torch.arange(LENGTH)] * 2, edited))
    assert first == again != other and not first.why_partial


def test_a_negated_view_is_hashed_by_its_values() -> None:
    view = torch.tensor([1j, 2j]).conj().imag
    assert digest_datasets([[view]]) == digest_datasets([[torch.tensor([-1.0, -2.0])]])


def rows(cache: str) -> list[dict[str, Any]]:
    return [
        {"ids": [*range(i % 4)] if i % 5 else None, "is_odd": i % 2 == 1, "image": {"path": f"{cache}/{i}.png"}}
        for i in range(300)
    ]


@pytest.mark.parametrize("is_large", [False, True])
def test_chunks_selections_and_caches_dont_matter(is_large: bool, tmp_path: Path, monkeypatch: Any) -> None:
    if is_large:
        monkeypatch.setattr(hashing, "MAX_COST", 100_000)
    whole = datasets.Dataset.from_list(rows("/home/a"))
    whole.save_to_disk(tmp_path, num_shards=7)
    layouts = [
        datasets.load_from_disk(tmp_path),
        datasets.Dataset.from_list(rows("/mnt/b")[::-1] * 2).select(range(299, -1, -1)),
        whole.select_columns(["image", "is_odd", "ids"]).with_transform(lambda _: 1 / 0),
    ]
    expected = digest_datasets([whole])
    assert {digest_datasets([each]) for each in layouts} == {expected}
    assert expected.why_partial == (TOO_LARGE if is_large else HAS_ABSOLUTE_PATHS)


def test_the_digest_is_a_stored_format() -> None:
    data = [make(torch.arange(LENGTH)) for make in KINDS.values()] + [datasets.Dataset.from_list(rows("/a"))]
    assert digest_datasets(data).digest == "6526524185a840e4"


def train(run_dir: Path, dataset: Any, steps: int = 2, skipped_epochs: int = 0, **options: Any) -> None:
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 100)
    scheduler.last_epoch += skipped_epochs
    loader = DataLoader(dataset, 4)
    with outlast.run(str(run_dir), model, optimizer, scheduler, data=loader, steps=steps, **options) as run:
        for step in run:
            for (x,) in step:
                model(x).mean().backward()
            optimizer.step()
            optimizer.zero_grad()


def ones(length: int = 30, last: float = 1.0) -> TensorDataset:
    return TensorDataset(torch.tensor([[1.0]] * (length - 1) + [[last]]))


def test_a_finished_run_rejects_an_edited_sample_unless_that_is_allowed(tmp_path: Path, capfd: Any) -> None:
    train(tmp_path, ones())
    with pytest.raises(SystemExit):
        train(tmp_path, ones(last=2.0))
    assert "different contents of the dataset" in capfd.readouterr().err
    train(tmp_path, ones(last=2.0), steps=3, allow_change=["data", "steps"])
    assert audit(read_events(tmp_path)).samples_exactly_once


def test_a_run_without_the_digest_resumes(tmp_path: Path, monkeypatch: Any) -> None:
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("outlast.programs.api.state.built_in_objects.digest_datasets", lambda _: None)
        train(tmp_path, ones())
    train(tmp_path, ones())
    assert not audit(read_events(tmp_path)).broken


def test_the_store_shows_a_new_host_that_the_data_is_a_stream(tmp_path: Path) -> None:
    class Stream(IterableDataset):
        def __iter__(self) -> Any:
            return iter(ones())

    train(tmp_path / "first", Stream(), store=str(tmp_path / "store"))
    assert not was_read_by_index(tmp_path / "next", str(tmp_path / "store"))


def test_a_resume_says_that_it_has_compared_a_sample(tmp_path: Path, capfd: Any) -> None:
    class Doubled(TensorDataset):
        def __getitem__(self, index: int) -> Any:
            return (2 * self.tensors[0][index],)

    for is_resumed in (False, True):
        train(tmp_path, Doubled(torch.ones(30, 1)))
        assert ("only a sample of the training data" in capfd.readouterr().out) == is_resumed


def test_a_resume_rejects_an_edited_attribute_but_not_a_cache(tmp_path: Path, capfd: Any) -> None:
    class Encoded(torch.utils.data.Dataset):
        def __init__(self, last: float) -> None:
            self.encodings, self.cache = {"x": [[1.0]] * 29 + [[last]]}, list[Any]([None] * 30)

        def __len__(self) -> int:
            return 30

        def __getitem__(self, index: int) -> Any:
            self.cache[index] = (torch.tensor(self.encodings["x"][index]),)
            return self.cache[index]

    def start(last: float, **options: Any) -> None:
        launch_context.finished_dirs.clear()  # as in a new process
        train(tmp_path, Subset(Encoded(last), range(1, 30)), **options)

    start(1.0)
    start(1.0)
    with pytest.raises(SystemExit):
        start(2.0)
    assert "different contents of the dataset's attributes" in capfd.readouterr().err
    start(2.0, allow_change=["data"])


def test_the_digest_doesnt_repeat_an_earlier_releases_rollback() -> None:
    key = load_step_key(5, {"steps": 9}, [])
    assert key and load_step_key(5, {"steps": 9} | dict.fromkeys(DATASET_ENTRIES, "1"), [Rollback(key, 5)]) is None


def test_the_advice_and_the_audit_say_that_appended_rows_may_skip_samples(tmp_path: Path, capfd: Any) -> None:
    train(tmp_path, ones())
    with pytest.raises(SystemExit):
        train(tmp_path, ones(31))
    assert "may skip or repeat samples" in capfd.readouterr().err
    train(tmp_path, ones(31), steps=3, allow_change=["the dataset", "steps"])
    result = audit(read_events(tmp_path))
    assert not result.samples_exactly_once and "skipped or repeated after step 2" in result.notes[-1]


def test_another_position_in_the_schedule_is_not_offered_as_a_change(tmp_path: Path, capfd: Any) -> None:
    train(tmp_path, ones())
    with pytest.raises(SystemExit):
        train(tmp_path, ones(), skipped_epochs=5)
    message = capfd.readouterr().err
    assert "Another starting point" in message and "allow_change" not in message
