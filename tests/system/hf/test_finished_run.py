"""A finished transformers run is verified by the loss of its first step, and keeps its last state."""

from pathlib import Path
from typing import Any

import pytest
import torch
from hf_programs import make
from transformers import TrainerCallback

from outlast.errors import EXIT_REFUSED
from outlast.hf import survive


class Penalty(TrainerCallback):
    """Sets a part of the loss in the hooks before the first step. Its `weight` is in no fingerprint."""

    def __init__(self, weight: float) -> None:
        self.weight, self.num_updates = weight, 0

    def on_train_begin(self, args: Any, state: Any, *_: Any, **kwargs: Any) -> None:
        if state.is_world_process_zero:
            self.log = Path(args.output_dir, "log").open("a" if state.global_step else "w")  # noqa: SIM115

    def on_train_end(self, *_: Any, **__: Any) -> None:
        with self.log:
            self.log.write("ended\n")

    def on_epoch_begin(self, *_: Any, **kwargs: Any) -> None:
        kwargs["model"].penalty = self.weight

    def on_step_begin(self, args: Any, state: Any, *_: Any, **kwargs: Any) -> None:
        kwargs["model"].penalty += 0.01 * (state.global_step + 1)

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self.num_updates += 1


def trained(directory: Path, weight: float) -> tuple[Any, ...]:
    trainer = survive(make(directory, callbacks=[callback := Penalty(weight)], disable_tqdm=False))
    trainer.train()
    weights = torch.cat([p.flatten() for p in trainer.model.parameters()]).tolist()
    return weights, trainer.state.global_step, trainer.model.penalty, callback.num_updates


def test_a_finished_run_is_returned_only_for_the_same_loss(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    expected = trained(tmp_path, 0.1)
    assert trained(tmp_path, 0.1) == expected
    assert "verified the finished run" in capsys.readouterr().out and (tmp_path / "log").read_text() == "ended\n" * 2
    with pytest.raises(SystemExit, match=str(EXIT_REFUSED)):
        trained(tmp_path, 0.2)
    assert "holds another experiment" in capsys.readouterr().err
    assert trained(tmp_path, 0.1) == expected
