"""Unmodified TRL and sequence-to-sequence scripts that evaluate: `evaluating_text.py KIND MODEL`. See `evaluating`."""

import json
import os
import sys
from pathlib import Path
from typing import Any

import torch
import transformers
import trl
from datasets import Dataset
from evaluating import note
from trl_programs import build, history, rows

SETTINGS: dict[str, Any] = {"max_steps": 3, "eval_strategy": "steps", "eval_steps": 1, "per_device_eval_batch_size": 2}
QUIET: dict[str, Any] = {"report_to": "none", "save_strategy": "no", "disable_tqdm": True, "use_cpu": True}


def counting(base: Any) -> Any:
    class Counting(base):
        def prediction_step(self, *args: Any, **kwargs: Any) -> Any:
            note("batch", self.state.global_step, os.getpid())
            return super().prediction_step(*args, **kwargs)

    return Counting


def sampling_trainer() -> Any:
    config = transformers.T5Config(vocab_size=32, d_model=8, d_kv=4, d_ff=8, num_layers=1, decoder_start_token_id=0)
    model = transformers.T5ForConditionalGeneration(config)
    model.generation_config.do_sample = True
    data = [{"input_ids": row, "labels": row} for row in torch.randint(2, 32, (15, 5))]
    args = transformers.Seq2SeqTrainingArguments(
        "out", predict_with_generate=True, generation_max_length=6, include_for_metrics=["inputs"], **SETTINGS, **QUIET
    )

    def score(prediction: Any) -> dict[str, int]:
        return {"score": int(prediction.predictions.sum(1) @ prediction.inputs.sum(1))}

    return counting(transformers.Seq2SeqTrainer)(model, args, None, data, data, compute_metrics=score)


def make_trainer(kind: str, model: str) -> Any:
    if kind == "Seq2Seq":
        return sampling_trainer()
    if kind == "GRPO":
        trainer = build(model, "out", cls=counting(trl.GRPOTrainer), log_completions=True, **SETTINGS)
        trainer.eval_dataset = trainer.train_dataset
        return trainer
    data = Dataset.from_list(rows("CPO" if kind == "DPO" else "GKD", 15))
    args = getattr(trl, f"{kind}Config")("out", bf16=False, **SETTINGS, **QUIET)
    return counting(getattr(trl, f"{kind}Trainer"))(model, args=args, train_dataset=data, eval_dataset=data)


if __name__ == "__main__":
    torch.manual_seed(0)
    trainer = make_trainer(*sys.argv[1:])
    trainer.train()
    Path("results.json").write_text(json.dumps(history(trainer)))
