"""The choices of transformers' `lr_scheduler_type=`."""

from transformers import SchedulerType

from catalog.hf_training import HfTraining, text_rows, tiny_llama, training_of
from catalog.kinds import Kind

SETTINGS = {
    "cosine_warmup_with_min_lr": {"min_lr_rate": 0.1},
    "cosine_with_min_lr": {"min_lr_rate": 0.1},
    "greedy": {"patience": 1},
    "reduce_lr_on_plateau": {"patience": 2, "threshold": 0.5},
    "warmup_stable_decay": {"num_decay_steps": 3},
}
"""What a scheduler requires, or needs in order to change the learning rate after the restart."""


def names() -> list[str]:
    return sorted(choice.value for choice in SchedulerType)


def build(name: str) -> HfTraining:
    schedule = {"lr_scheduler_type": name, "lr_scheduler_kwargs": SETTINGS.get(name, {}), "warmup_steps": 1}
    return training_of(tiny_llama(), text_rows(), eval_steps=1, metric_for_best_model="loss", **schedule)


KIND = Kind(names, build, healed="reduce_lr_on_plateau")
