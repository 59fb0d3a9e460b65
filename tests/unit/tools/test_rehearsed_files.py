"""A rehearsal finds files equal if their contents are, apart from what differs between two plain runs."""

import argparse
import os
import pickle
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import safetensors.torch
import torch
from torch.utils.tensorboard import SummaryWriter

from outlast.tools.rehearse.file_comparison import compare_files
from outlast.tools.rehearse.file_rows import read_rows

SAVERS: dict[str, Callable[[dict[str, torch.Tensor], Path], Any]] = {
    "model.pt": lambda tensors, path: torch.save({"args": argparse.Namespace(lr=1), **tensors}, path),
    "model.pkl": lambda tensors, path: path.write_bytes(pickle.dumps({k: v.numpy() for k, v in tensors.items()})),
    "model.npz": lambda tensors, path: np.savez(path, **{k: v.numpy() for k, v in tensors.items()}),
    "model.safetensors": safetensors.torch.save_file,
}


@pytest.mark.parametrize("name", SAVERS)
def test_tensor_files_are_equal_if_their_tensors_are(tmp_path: Path, name: str) -> None:
    def rows(**tensors: torch.Tensor) -> list[str]:
        SAVERS[name](tensors, tmp_path / name)
        return read_rows(tmp_path / name)

    a, b = torch.ones(3), torch.zeros(2)
    assert rows(a=a, b=b) == rows(b=b, a=a) != rows(a=torch.nextafter(a, 2 * a), b=b)


def test_reading_a_pickle_calls_nothing(tmp_path: Path) -> None:
    class MakesDirectory:
        def __reduce__(self) -> tuple[Any, ...]:
            return os.mkdir, (str(tmp_path / "made"),)

    (tmp_path / "file").write_bytes(pickle.dumps(MakesDirectory()))
    assert "mkdir" in read_rows(tmp_path / "file")[0] and not (tmp_path / "made").exists()


def test_event_files_are_equal_if_they_show_each_step_once(tmp_path: Path) -> None:
    def rows(name: str, *processes: range) -> list[str]:
        for number, steps in enumerate(processes):
            with SummaryWriter(str(tmp_path / name), filename_suffix=str(number)) as writer:
                for step in steps:
                    writer.add_scalar("loss", 1 / (1 + step), step)
        return read_rows(tmp_path / name)

    assert rows("plain", range(4)) == rows("resumed", range(2), range(2, 4)) != rows("gap", range(2), range(3, 4))


def log(time: str, last_duration: str, last_loss: str = "0.25") -> dict[str, list[str]]:
    rows = [f"2027-01-08 {time} loss 0.5 in {time[-1]} s", f"2027-01-08 {time} loss {last_loss} in {last_duration} s"]
    return {f"out/{time}/log": rows}


def test_times_are_ignored_even_in_a_row_where_the_plain_runs_agree() -> None:
    plain, slow = log("10:00:01", "1"), log("10:00:02", "1")
    assert compare_files(plain, slow, log("11:01:03", " 12")).equal == [*plain]
    assert "0.26" in compare_files(plain, slow, log("11:01:03", "1", "0.26")).differing["out/10:00:01/log"]


@pytest.mark.parametrize("found", [{}, {"a": ["x"]}, {"a": ["x", "y", "y"]}, {"a": ["x", "y"], "b": []}])
def test_a_missing_or_further_row_or_file_differs(found: dict[str, list[str]]) -> None:
    assert compare_files({"a": ["x", "y"]}, {"a": ["x", "y"]}, found).differing


def test_what_the_plain_script_does_not_repeat_is_named_and_not_compared() -> None:
    result = compare_files({"id": ["abc"], "run-q": []}, {"id": ["def"], "run-r": []}, {"id": ["ghi"], "run-s": []})
    assert (result.equal, result.differing, result.uncompared) == ([], {}, ["id", "run-q"])
