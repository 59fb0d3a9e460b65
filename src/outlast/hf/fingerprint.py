"""The fingerprint entries of a transformers run: the trainer's arguments, the model's config and the data."""

import dataclasses
import re
from collections.abc import Mapping
from typing import Any, cast

import numpy as np
from torch import Tensor
from torch.utils.data import Subset, TensorDataset
from transformers import TrainingArguments
from transformers.trainer_utils import has_length

from outlast.frameworks.subclasses import user_attributes
from outlast.hf.batches.step_loader import StepLoader
from outlast.programs.state.fingerprint.dataset import digest_datasets
from outlast.programs.state.fingerprint.defaults import SettingsOf
from outlast.programs.state.fingerprint.entries import FingerprintEntries

ARGUMENTS = (
    *("per_device_train_batch_size", "dataloader_drop_last", "data_seed", "train_sampling_strategy", "group_by_length"),
    *("optim", "optim_args", "optim_target_modules", "max_grad_norm", "label_smoothing_factor", "neftune_noise_alpha"),
    *("lr_scheduler_type", "lr_scheduler_kwargs", "warmup_steps", "warmup_ratio", "bf16", "label_names"),
)
"""The `TrainingArguments` that affect the weights and aren't reflected in the optimizer or the run's settings."""
EVALUATION = ("metric_for_best_model", "greater_is_better", "load_best_model_at_end", "eval_strategy", "eval_steps")
"""Arguments that affect the weights if a metric selects the best model, stops training or drives the schedule."""
_IRRELEVANT = re.compile(r"(^|_)(log|logging|print|report|eval|predict|save|hub|num_proc|vllm|cache|offloading)(_|$)")
"""Fields that subclasses of `TrainingArguments` add for purposes other than training."""
_CONFIG_METADATA = ("transformers_version", "architectures", "dtype", "torch_dtype", "use_cache", "problem_type")
"""Fields of a model's config that saving or running the model sets."""
SAMPLES = 1024
"""The number of evenly spaced samples in the entry "the dataset", which is all that runs up to 0.4.0 have."""


def fingerprint_entries(trainer: Any, steps: StepLoader, others: Mapping[str, Any]) -> FingerprintEntries:
    """Return the trainer's settings and the hashes of its model and data, which a resumed run must match."""
    args = trainer.args
    model = trainer.model
    inherited = {field.name for field in dataclasses.fields(TrainingArguments)}
    added = [f.name for f in dataclasses.fields(args) if f.name not in inherited and not _IRRELEVANT.search(f.name)]
    names = [*ARGUMENTS, *(EVALUATION if args.metric_for_best_model else ()), *added]
    if args.fp16:
        names.append("fp16")
    attributes = {name: v for name, v in user_attributes(trainer).items() if isinstance(v, int | float | str)}
    settings = {
        "args": SettingsOf(args, {name: getattr(args, name) for name in names if hasattr(args, name)}),
        "config": _model_config(getattr(model, "config", None)),
        "peft_config": {name: _adapter(adapter) for name, adapter in getattr(model, "peft_config", {}).items()},
        "trainer class": type(trainer).__name__,
        "trainer": SettingsOf(trainer, attributes, user_attributes(trainer)),
        "compute_loss_func": trainer.compute_loss_func,
        "len(train_dataset)": len(steps.dataset) if has_length(steps.dataset) else None,
        **{name: value for name, value in trainer._run_options.items() if name == "prompts_per_item"},
        **others,
    }
    dataset = digest_datasets([steps.dataset])._replace(length=None)
    steps.require(0, range(min(steps.length, steps.num_microbatches)))
    source = steps.source
    hashed = {"the model": model, "the first batch": source.read(0, 0, {})}
    if (samples := _samples(steps.dataset)) is not None:
        hashed["the dataset"] = samples
    elif source.is_indexed:
        hashed["the last batch"] = source.read(0, source.available(0, 0, steps.length) - 1, {})
    return FingerprintEntries(hashed, settings, dataset)


def _model_config(config: Any) -> SettingsOf:
    fields = config.to_dict() if hasattr(config, "to_dict") else {}
    return SettingsOf(config, {k: v for k, v in fields.items() if k not in _CONFIG_METADATA and not k.startswith("_")})


def _adapter(config: Any) -> SettingsOf:
    fields = config.to_dict()
    return SettingsOf(config, {k: v for k, v in fields.items() if k not in ("inference_mode", "auto_mapping")})


def _samples(dataset: Any) -> Any:
    """Return evenly spaced samples of a dataset for hashing, or None if reading them would run user code."""
    if not has_length(dataset):
        return None
    indices = np.linspace(0, len(dataset) - 1, min(len(dataset), SAMPLES), dtype=np.int64).tolist()
    if type(dataset) is Subset:
        inner = _samples(dataset.dataset)
        return None if inner is None else [[int(dataset.indices[i]) for i in indices], inner]
    if type(dataset).__module__ == "datasets.arrow_dataset":  # its own fingerprint is random if a `map` can't be hashed
        rows = cast(Any, dataset).with_format("arrow")
        return [_compact(row) for row in rows[indices].to_pylist()]
    if type(dataset) in (list, tuple, TensorDataset, Tensor):
        return [_compact(cast(Any, dataset)[i]) for i in indices]
    return None


def _compact(row: Any) -> Any:
    """Return a sample with its lists of token ids as strings, which are much faster to hash."""
    if not isinstance(row, Mapping):
        return row
    return {key: repr(v) if isinstance(v, list) and v and type(v[0]) in (int, float) else v for key, v in row.items()}
