"""TRL's offline trainers, including the experimental ones. `test_trl_online.py` has those that generate."""

import contextlib
import copy
import importlib
import inspect
import pkgutil
from types import ModuleType

import trl
import trl.experimental
from datasets import Dataset
from transformers import LlamaConfig, LlamaForSequenceClassification

from catalog.hf_training import (
    ARGUMENTS,
    BATCH_SIZE,
    NUM_ROWS,
    HfTraining,
    Row,
    number_tokenizer,
    random_tokens,
    tiny_llama,
)
from catalog.kinds import Kind
from catalog.tiny_configs import tiny_config


def names() -> list[str]:
    """Return the trainers whose configs have no sampling temperature, by their paths below `trl`."""
    packages = [trl]
    for found in pkgutil.iter_modules(trl.experimental.__path__, "trl.experimental."):
        with contextlib.suppress(ImportError):  # it needs a package that isn't installed
            packages += [importlib.import_module(found.name)] if found.ispkg else []
    return sorted(
        f"{package.__name__}.{name}".removeprefix("trl.")
        for package in packages
        for name in dir(package)
        if name.endswith("Trainer") and name[0] != "_" and not hasattr(_config_class(package, name), "temperature")
    )


def _config_class(package: ModuleType, trainer: str) -> type | None:
    name = trainer.replace("Trainer", "Config")
    return getattr(package, name, None) or getattr(trl, name, None)


def _classes(name: str) -> tuple[type, type | None]:
    """Return the classes of an entry's trainer and config."""
    path, _, trainer = f"trl.{name}".rpartition(".")
    package = importlib.import_module(path)
    return getattr(package, trainer), _config_class(package, trainer)


def _row(name: str, index: int) -> Row:
    prompt, first, second = ("".join(f" {token}" for token in random_tokens(n)) for n in (3, 2 + index % 3, 4))
    if name.endswith("SFTTrainer"):
        return {"prompt": prompt, "completion": first}
    if name.endswith("KTOTrainer"):
        return {"prompt": prompt, "completion": first, "label": index % 3 == 0}
    return {"prompt": prompt, "chosen": first, "rejected": second}


def build(name: str) -> HfTraining:
    trainer_class, config_class = _classes(name)
    if name == "RewardTrainer":
        model = LlamaForSequenceClassification(tiny_config(LlamaConfig, {"num_labels": 1}))
    else:
        model = tiny_llama()
    has_reference = any("ref_model" in inspect.signature(base.__init__).parameters for base in trainer_class.mro())
    rows = Dataset.from_list([_row(name, index) for index in range(NUM_ROWS)])
    trainer = trainer_class(
        model=model,
        args=config_class(**ARGUMENTS),
        train_dataset=rows,
        eval_dataset=rows.take(BATCH_SIZE),
        processing_class=number_tokenizer(),
        **({"ref_model": copy.deepcopy(model)} if has_reference else {}),
    )
    return HfTraining(trainer)


KIND = Kind(names, build, healed="DPOTrainer", preload=_classes)
