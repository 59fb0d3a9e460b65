"""What the catalogs of transformers' models share."""

import inspect
from collections.abc import Callable, Mapping
from typing import Any

import torch
import transformers
from transformers import PreTrainedModel

from catalog.hf_training import HfTraining
from catalog.kinds import Kind
from catalog.tiny_configs import tiny_config

MAX_PARAMETERS = 5_000_000


def model_kind(classes: Mapping[str, Any], build: Callable[[PreTrainedModel], HfTraining], healed: str) -> Kind:
    """Return a catalog of models.

    Args:
        classes: Model type -> the name of its class, or several names, of which the first is used.
        build: Returns the training of a tiny model.
        healed: See `Kind`.
    """

    def model_class(name: str) -> type[PreTrainedModel]:
        return getattr(transformers, classes[name] if isinstance(classes[name], str) else classes[name][0])

    return Kind(lambda: sorted(classes), lambda name: build(tiny_model(model_class(name))), healed, model_class)


def tiny_model(model_class: type[PreTrainedModel]) -> PreTrainedModel:
    """Return a tiny model. Fail as soon as it gets too large, before its weights fill the memory."""
    sizes = list[int]()

    def count(module: torch.nn.Module, name: str, parameter: torch.Tensor) -> None:
        sizes.append(parameter.numel())
        assert sum(sizes) <= MAX_PARAMETERS, f"not tiny: {type(module).__name__}.{name} has {[*parameter.shape]}"

    with torch.nn.modules.module.register_module_parameter_registration_hook(count):
        return model_class(tiny_config(model_class.config_class))


def accepted_by(function: Callable[..., Any], inputs: Mapping[str, Any]) -> dict[str, Any]:
    """Return the inputs for which a function has parameters."""
    parameters = inspect.signature(function).parameters
    return {name: value for name, value in inputs.items() if name in parameters}


def first_setting(config: Any, *names: str, default: int) -> int:
    """Return the first of these sizes that a config has. Of a height and a width, return the height."""
    value = next((value for name in names if (value := getattr(config, name, None))), default)
    return value[0] if isinstance(value, list | tuple) else value
