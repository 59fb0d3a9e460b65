"""Which of the paths that a script writes count as its own."""

from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from outlast.launch.outputs.journal import Journal
from outlast.launch.rank.unmodified.output_watch import _cache_of, _has_model, _wrap


def test_a_cache_is_what_a_library_reports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    journal = Journal(str(tmp_path / "store"), str(tmp_path / "run"), str(tmp_path))
    (entered := tmp_path / "outputs").mkdir()
    monkeypatch.chdir(entered)  # as Hydra can
    for name, value in {"XDG_CACHE_HOME": "", "PIP_NO_CACHE_DIR": "1", "TORCH_HOME": str(entered)}.items():
        monkeypatch.setenv(name, value)
    assert not _cache_of(journal, f"{entered}/1/labels.json")
    assert _cache_of(journal, f"{torch.hub.get_dir()}/checkpoints/resnet.pth") == f"{entered}/hub"


def test_a_saved_model_is_told_from_other_tensors() -> None:
    model = torch.nn.Linear(1, 1)
    assert all(map(_has_model, (model, model.state_dict(), {"epoch": 1, "model": model.state_dict()})))
    assert not any(map(_has_model, (model.weight, {"predictions": torch.ones(2)}, [1])))


def test_looking_for_a_model_runs_no_user_code() -> None:
    class AttrDict(dict):
        __getattr__ = dict.__getitem__
        values = None

    assert not _has_model(AttrDict(lr=1))
    assert _has_model(AttrDict(config=AttrDict(), model=torch.nn.Linear(1, 1).state_dict()))


def test_an_error_in_the_records_fails_no_save() -> None:
    module = SimpleNamespace(save=lambda: "saved")
    _wrap("save", lambda: {}["key"], module)
    assert module.save() == "saved"
