"""The choices of transformers' `optim=`. Those that need another device or a missing package fail without outlast."""

import importlib

from transformers.training_args import OptimizerNames

from catalog.hf_training import HfTraining, text_rows, tiny_llama, training_of
from catalog.kinds import Kind


def names() -> list[str]:
    return sorted(choice.value for choice in OptimizerNames)


def build(name: str) -> HfTraining:
    model = tiny_llama(intermediate_size=128)  # bitsandbytes quantizes the state only from 4,096 elements on
    return training_of(model, text_rows(), optim=name, optim_target_modules=["mlp"], weight_decay=0.01)


KIND = Kind(names, build, healed="adamw_8bit", preload=lambda name: importlib.import_module("bitsandbytes"))
