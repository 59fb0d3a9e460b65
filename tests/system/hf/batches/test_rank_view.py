"""Under `--data-parallel`, a transformers script counts one rank's batches. The generated programs compare with DDP."""

import math
from pathlib import Path
from textwrap import dedent
from typing import Any

import pytest
import torch
from forked import FRAMEWORKS, outlast
from hf_programs import Trainer, make, on, terminate
from torch.utils.data import DataLoader
from transformers import TrainerCallback

from outlast.hf import survive
from outlast.programs.api.checks import collectives
from outlast.utils.batch_multiplier import DATA_PARALLEL
from tests.system.hf.test_parity import assert_weights


@pytest.fixture(autouse=True)
def two_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(DATA_PARALLEL, "2")
    monkeypatch.setattr(collectives, "_warned", set())


class GrowingPenalty(TrainerCallback):
    """Makes the weights depend on all counts that a callback sees."""

    substeps = 0

    def on_train_begin(self, *_: Any, **kwargs: Any) -> None:
        self.loader = kwargs["train_dataloader"]
        assert isinstance(self.loader, DataLoader)

    def on_substep_end(self, *_: Any, **__: Any) -> None:
        self.substeps += 1

    def on_step_end(self, args: Any, *_: Any, **kwargs: Any) -> None:
        kwargs["model"].penalty = 0.01 * (self.substeps + args.gradient_accumulation_steps + len(self.loader))


def trained(directory: Path, *callbacks: Any, **arguments: Any) -> Any:
    trainer = survive(make(directory, callbacks=[GrowingPenalty(), *callbacks], **arguments), exact=False)
    trainer.train()
    return trainer


def test_a_subclass_and_the_saved_arguments_have_the_scripts_accumulation(tmp_path: Path) -> None:
    class Scheduling(Trainer):
        def create_scheduler(self, num_training_steps: int, optimizer: Any = None) -> Any:
            epoch_steps = math.ceil(len(self.get_train_dataloader()) / self.args.gradient_accumulation_steps)
            assert num_training_steps == 3 * epoch_steps == 6
            assert self.get_total_train_batch_size(self.args) == 12
            return super().create_scheduler(num_training_steps, optimizer)

    trained(tmp_path, cls=Scheduling, save_strategy="steps", save_steps=6)
    assert torch.load(tmp_path / "checkpoint-6/training_args.bin", weights_only=False).gradient_accumulation_steps == 3


def test_the_length_omits_a_batch_that_not_every_rank_has(tmp_path: Path) -> None:
    trainer = trained(tmp_path, dataloader_drop_last=True, max_steps=1)  # of 7 batches
    assert len(trainer.pop_callback(GrowingPenalty).loader) == 3


def test_a_resumed_run_keeps_its_counts(tmp_path: Path, capfd: Any) -> None:
    whole = trained(tmp_path / "whole")
    with pytest.raises(SystemExit):
        trained(tmp_path / "parts", terminate(3))
    capfd.readouterr()
    assert_weights(trained(tmp_path / "parts"), whole, tolerance=0)
    assert "warning:" not in "".join(capfd.readouterr())


def test_a_callbacks_loop_over_the_loader_gets_all_samples_and_a_warning(tmp_path: Path, capfd: Any) -> None:
    def count_samples(train_dataloader: Any, **_: Any) -> None:
        assert sum(len(batch["x"]) for batch in train_dataloader) == 15

    trained(tmp_path, on("on_train_end", count_samples), max_steps=1)
    assert "len(loader) is one rank's 4" in "".join(capfd.readouterr())


def test_a_script_that_names_its_ddp_backend_trains_on_single_ranks(tmp_path: Path) -> None:
    script = """
        from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

        model = GPT2LMHeadModel(GPT2Config(n_layer=1, n_embd=8, n_head=1, vocab_size=8))
        args = TrainingArguments("out", max_steps=2, ddp_backend="gloo", use_cpu=True, report_to="none")
        Trainer(model, args, train_dataset=[{"input_ids": [1, 2], "labels": [1, 2]}] * 32).train()
    """
    (tmp_path / "train.py").write_text(dedent(script))
    done = outlast("launch", "train.py", "--data-parallel=2", "--groups=1", cwd=tmp_path, server=FRAMEWORKS)
    assert done.returncode == 0 and "step 2/2" in done.stdout, done.stdout + done.stderr
