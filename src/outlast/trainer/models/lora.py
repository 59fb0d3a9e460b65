"""LoRA fine-tuning through peft: the base weights are frozen and only low-rank adapters are trained.

Hu et al. 2021, https://arxiv.org/abs/2106.09685. `peft` is imported on demand.
"""

import warnings
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING

import torch
import xxhash
from torch import nn

from outlast.errors import ConfigError
from outlast.trainer import config
from outlast.trainer.config.hub_ids import is_hub_id
from outlast.trainer.config.validation import check_peft
from outlast.trainer.models.hf import Transformers
from outlast.trainer.models.memory_check import check_fits

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedModel


class Adapted(Transformers):
    """A transformers model with a LoRA adapter, which is the only part that is trained.

    Args:
        model: The initialized base model, which is modified in place.
        lora: The `[lora]` section, with a non-zero rank.

    Raises:
        ConfigError: peft can't apply these settings to the model.
    """

    keeps_frozen = False
    """Excludes the frozen base weights from checkpoints: each replica group loads them from `model.path`."""

    def __init__(self, model: Transformers, lora: config.LoRA) -> None:
        digest = xxhash.xxh3_128()
        for p in model.causal.parameters():  # Hash every byte, since state digests don't cover the base weights.
            digest.update(p.detach().contiguous().numpy().data)
        metadata = {"model.frozen": digest.hexdigest(), "peft": version("peft")}
        adapter = _inject_adapter(model.causal, lora)
        super().__init__(model.causal, model.facts | metadata)
        self._adapter = (adapter,)  # A tuple avoids registering it as a submodule: its layers are already in `causal`.

    def merge(self) -> None:
        """Merge the adapter into the base weights, leaving an ordinary trainable model."""
        causal = self._adapter[0].merge_and_unload()
        self.causal = causal.requires_grad_(True)

    def write_adapter(self, folder: Path, path: str, dtype: torch.dtype) -> None:
        """Save only the adapter, in the peft format.

        Args:
            folder: An existing output directory.
            path: The `model.path` of the base model.
            dtype: The dtype of the saved weights.
        """
        adapter_config = self._adapter[0].peft_config["default"]
        name, _, revision = path.partition("@") if is_hub_id(path) else (path, "", "")
        adapter_config.base_model_name_or_path = name
        adapter_config.revision = revision or None
        self.causal.name_or_path = self.causal.config.name_or_path = name  # peft copies this into README.md.
        trained = [p for p in self.parameters() if p.requires_grad]
        for p in trained:
            p.data = p.data.to(dtype)
        self._adapter[0].save_pretrained(str(folder))
        for p in trained:
            p.data = p.data.float()


def _inject_adapter(causal: "PreTrainedModel", lora: config.LoRA) -> "PeftModel":
    """Inject an adapter into a model and freeze the base weights."""
    check_peft()
    from peft import LoraConfig, get_peft_model
    from transformers.pytorch_utils import Conv1D

    embedding = causal.get_input_embeddings().weight  # An output head that is tied to it couldn't be merged.
    linear = ((name, m) for name, m in causal.named_modules() if isinstance(m, nn.Linear | Conv1D))
    layers = [name for name, m in linear if m.weight is not embedding]
    hint = f"expected some of {', '.join(sorted({name.rpartition('.')[2] for name in layers}))}, or all-linear alone"
    all_linear = lora.modules == ("all-linear",)
    for name in () if all_linear else lora.modules:
        if not any(f".{layer}".endswith(f".{name}") for layer in layers):
            raise ConfigError(f"lora.modules: {type(causal).__name__} has no untied linear layer {name!r}; {hint}")
    narrowest = min((sum(causal.get_parameter(f"{name}.weight").shape) for name in layers), default=0)
    check_fits(4 * lora.rank * narrowest, f"an adapter with lora.rank = {lora.rank}", "lower it, for example to 8")
    adapter_config = LoraConfig(
        r=lora.rank,
        lora_alpha=lora.alpha,
        lora_dropout=lora.dropout,
        target_modules="all-linear" if all_linear else list(lora.modules) or None,
        task_type="CAUSAL_LM",
    )
    try:
        with warnings.catch_warnings(action="ignore"):  # peft warns about GPT-2's transposed weights.
            return get_peft_model(causal, adapter_config)
    except ValueError as e:
        reason = " ".join(str(e).split())[:300] if lora.modules else f"peft has no default for {type(causal).__name__}"
        raise ConfigError(f"lora.modules: {reason}; {hint}") from None
