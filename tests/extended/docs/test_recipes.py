"""The recipes of docs/guides/recipes.md train as the plain loops that they stand for."""

import json
from pathlib import Path
from textwrap import indent
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from manual import code_block
from torch import nn

import outlast


class Recurrent(nn.Linear):
    def init_hidden(self) -> torch.Tensor:
        return torch.zeros(4, 3)

    def forward(self, x: torch.Tensor, hidden: torch.Tensor) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        return (output := super().forward(x) + hidden), output.tanh()


def names(model_class: type[nn.Linear] = nn.Linear, sizes: tuple[int, ...] = (4, 4, 4, 4)) -> dict[str, Any]:
    """Return the names that the recipes assume."""
    torch.manual_seed(0)
    model, data = model_class(6, 3), [(torch.randn(n, 6), torch.randint(3, (n,))) for n in sizes]
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return {"outlast": outlast, "F": F, "model": model, "optimizer": optimizer, "data": data, "held_out": data}


def train(scope: dict[str, Any], run_dir: Path, body: str, arguments: str = "") -> dict[str, Any]:
    """Run one epoch of a custom loop with this body, and return its variables."""
    loop = f"with outlast.run({str(run_dir)!r}, model, optimizer, data=data, epochs=1, {arguments}) as run:\n"
    exec(f"{loop}  for epoch in run.epochs():\n{indent(body, '    ')}", scope)
    return scope


def one_step(recipe: str) -> str:
    return f"for i, step in epoch.steps():\n{indent(code_block('recipes', recipe), '  ')}  optimizer.step()\n"


def joined(data: list[Any]) -> list[torch.Tensor]:
    return [torch.cat(column) for column in zip(*data, strict=True)]


def test_weighted_batches_and_a_divided_validation(tmp_path: Path) -> None:
    body = one_step("microbatch.backward") + code_block("recipes", "run.evaluation")
    scope = train(names(sizes=(1, 2, 7)), tmp_path, body, "microbatches=3")
    plain = names(sizes=(1, 2, 7))
    x, y = joined(plain["data"])
    F.cross_entropy(plain["model"](x), y).backward()
    plain["optimizer"].step()
    torch.testing.assert_close(scope["model"].weight, plain["model"].weight)
    assert scope["validation"].loss == pytest.approx(F.cross_entropy(plain["model"](x), y).item())


def test_values_cover_the_whole_step(tmp_path: Path) -> None:
    scope = train(names() | {"correct": 0}, tmp_path, one_step('"correct"'), "microbatches=4")
    x, y = joined((plain := names())["data"])
    assert scope["correct"] == (plain["model"](x).argmax(1) == y).sum() > 0


def test_a_hidden_state_is_carried_between_steps(tmp_path: Path) -> None:
    body = code_block("recipes", "init_hidden") + "    optimizer.step()\n    optimizer.zero_grad()\n"
    scope, plain = train(names(Recurrent), tmp_path, body), names(Recurrent)
    hidden = plain["model"].init_hidden()
    for x, y in plain["data"]:
        output, hidden = plain["model"](x, hidden.detach())
        F.cross_entropy(output, y).backward()
        plain["optimizer"].step()
        plain["optimizer"].zero_grad()
    torch.testing.assert_close(scope["model"].weight, plain["model"].weight)


def tokenize(row: dict[str, int]) -> dict[str, list[int]]:
    return {"ids": [row["number"], 1, 2]}


def collate(rows: list[dict[str, list[int]]]) -> dict[str, torch.Tensor]:
    return dict.fromkeys(("input_ids", "labels"), torch.tensor([row["ids"] for row in rows]))


def test_a_stream_trains_on_its_batches_in_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    datasets, transformers = pytest.importorskip("datasets"), pytest.importorskip("transformers")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    for name, start in (("a.jsonl", 0), ("b.jsonl", 100)):
        Path(name).write_text("".join(json.dumps({"number": start + n}) + "\n" for n in range(100)))

    def script_names() -> dict[str, Any]:
        torch.manual_seed(0)
        config = transformers.LlamaConfig(
            vocab_size=200, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1
        )
        model = transformers.LlamaForCausalLM(config)
        return {
            "outlast": outlast,
            "load_dataset": datasets.load_dataset,
            "DataLoader": torch.utils.data.DataLoader,
            "files": ["a.jsonl", "b.jsonl"],
            "tokenize": tokenize,
            "collate": collate,
            "model": model,
            "optimizer": torch.optim.SGD(model.parameters(), lr=0.1),
        }

    code = code_block("recipes", "load_dataset").replace("10_000", "1")
    exec(code, scope := script_names())
    exec(code.partition("\n\n")[0], plain := script_names())
    for _, batch in zip(range(8), plain["loader"], strict=False):
        (plain["model"](**batch).loss / 8).backward()
    plain["optimizer"].step()
    torch.testing.assert_close(scope["model"].state_dict(), plain["model"].state_dict())
