"""Training of unmodified Hugging Face transformers causal language models (`model.name = "hf"`).

`transformers` is imported on demand. Remote code that ships with a model is never run.
"""

import copy
import inspect
import json
from collections.abc import Sequence
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import xxhash
from torch import Tensor, nn

from outlast.errors import ConfigError
from outlast.trainer import config
from outlast.trainer.config.validation import check_model
from outlast.trainer.hf_hub import local_path
from outlast.trainer.models.hf_weights import CONFIG_FILE, HFWeights, has_weights
from outlast.trainer.models.memory_check import MAX_LAYERS, check_fits
from outlast.utils.messages.credentials import excerpt

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedModel


class Transformers(nn.Module):
    """Wraps a transformers model in the calling convention of the built-in Llama.

    Args:
        causal: The causal language model.
        facts: Hashes and versions that identify the initial model, which must match on resume.
    """

    def __init__(self, causal: "PreTrainedModel", facts: dict[str, str]) -> None:
        super().__init__()
        self.causal = causal
        self.facts = facts
        sizes = causal.config.get_text_config()
        heads = getattr(sizes, "num_attention_heads", 0)
        head_dim = getattr(sizes, "head_dim", None) or sizes.hidden_size // max(1, heads)
        self.attention_width = sizes.num_hidden_layers * heads * head_dim

    def forward(self, tokens: Tensor, documents: Tensor | None = None) -> Tensor:
        """Return next-token logits.

        Args:
            tokens: int64 [B, T].
            documents: int64 [B, T], each position's document index, to which attention is confined. None means one
                document per sequence.

        Returns:
            Logits, [B, T, vocab_size].
        """
        positions = {}
        if documents is not None:
            # transformers detects packed sequences from the position ids.
            positions = {"position_ids": document_positions(documents)}
        return self.causal(input_ids=tokens, use_cache=False, **positions).logits

    @torch.no_grad()
    def keeps_documents_apart(self) -> bool:
        """Return whether the model keeps documents that are packed into one sequence from affecting each other.

        It doesn't if it carries state from token to token, or uses `position_ids` only for its embedding.
        """
        if "position_ids" not in inspect.signature(self.causal.forward).parameters:
            return False
        self.eval()
        one, other = self(
            torch.tensor([[1, 2, 3, 4, 5, 6], [6, 5, 4, 4, 5, 6]]), torch.tensor([[0, 0, 0, 1, 1, 1]] * 2)
        )
        self.train()
        return torch.allclose(one[3:], other[3:], rtol=0.0, atol=1e-6 * max(1.0, float(one.abs().max())))

    def write(
        self, folder: Path, stops: list[int], dtype: torch.dtype, shard_bytes: int, start: Sequence[int] = ()
    ) -> None:
        """Save the weights and config in the transformers format.

        Args:
            folder: An existing output directory.
            stops: Token ids that stop generation.
            dtype: The dtype of the saved weights.
            shard_bytes: Maximum size of a weights file.
            start: The BOS ids.
        """
        for hf_config in (self.causal.config, self.causal.generation_config):
            ends = hf_config.eos_token_id if isinstance(hf_config.eos_token_id, list) else [hf_config.eos_token_id]
            if not set(stops) & set(ends):  # The config's ids belong to a different tokenizer.
                hf_config.bos_token_id = hf_config.pad_token_id = None
            if not stops or not set(stops) <= set(ends):
                hf_config.eos_token_id = stops[0] if len(stops) == 1 else stops or None
            if len(start) == 1:
                hf_config.bos_token_id = start[0]
        for p in self.causal.parameters():  # Not `to`, which would also round buffers such as the rotary frequencies.
            p.data = p.data.to(dtype)
        self.causal.save_pretrained(folder, max_shard_size=shard_bytes)
        for p in self.causal.parameters():
            p.data = p.data.float()


def document_positions(documents: Tensor) -> Tensor:
    """Return positions that restart at 0 in each document: [[7, 7, 7, 8, 8]] -> [[0, 1, 2, 0, 1]]."""
    positions = torch.arange(documents.shape[1], device=documents.device).expand_as(documents)
    is_start = torch.ones_like(documents, dtype=torch.bool)
    is_start[:, 1:] = documents[:, 1:] != documents[:, :-1]
    return positions - torch.where(is_start, positions, 0).cummax(1).values


def build_transformers(model: config.Model, vocab_size: int, seq_len: int) -> Transformers:
    """Create the transformers model at `model.path` on the CPU, with pretrained weights or else random ones.

    Random weights are drawn from torch's global RNG.

    Args:
        model: The `[model]` section.
        vocab_size: Vocabulary size of the corpus.
        seq_len: Maximum sequence length.

    Raises:
        ConfigError: transformers is missing, or the path isn't a causal model that is compatible with the corpus.
        DataError: The weights are unusable.
    """
    check_model(model)
    from transformers import MODEL_FOR_CAUSAL_LM_MAPPING, AutoConfig
    from transformers.utils import logging

    logging.set_verbosity_error()  # It warns about special token ids outside a small vocabulary.
    logging.disable_progress_bar()
    setting = f"model.path = {model.path!r}"
    path = local_path(model.path)
    if not path.exists():
        raise ConfigError(
            f"{setting}: no such file or directory; expected a {CONFIG_FILE}, or a directory that contains one"
        )
    weights = HFWeights(path) if has_weights(path) else None
    try:
        hf_config = AutoConfig.from_pretrained(path, **_LOAD_OPTIONS)
        if type(hf_config) not in MODEL_FOR_CAUSAL_LM_MAPPING:
            raise ValueError(
                f"{hf_config.model_type} isn't a causal language model in transformers; choose one that "
                "AutoModelForCausalLM can load"
            )
        text_config = hf_config.get_text_config()
        if (max_len := getattr(text_config, "max_position_embeddings", None) or seq_len) < seq_len:
            raise ValueError(
                f"the model supports sequences of up to {max_len} tokens, but training.seq_len = {seq_len}; lower "
                "training.seq_len"
            )
        if text_config.vocab_size < vocab_size:
            raise ValueError(
                f"the model's vocab_size = {text_config.vocab_size} is less than the corpus vocabulary size "
                f"{vocab_size}; prepare the corpus with the model's tokenizer"
            )
        _check_weights_fit(hf_config, is_pretrained=weights is not None)
        causal = _from_weights(path) if weights else _from_config(hf_config)
        if not _is_causal(causal):
            raise ValueError(
                f"{type(causal).__name__} attends to future tokens; expected a causal model: check is_decoder in its "
                "config"
            )
    except Exception as e:  # transformers can raise anything for an invalid config.
        raise ConfigError(f"{setting}: {excerpt(e, 300) or type(e).__name__}") from None
    settings = {
        k: v for k, v in hf_config.to_dict().items() if k not in ("_name_or_path", "transformers_version", "dtype")
    }
    metadata = {
        "model.path": xxhash.xxh3_128_hexdigest(json.dumps(settings, sort_keys=True).encode()),
        "model.weights": weights.hash() if weights else "",
        "transformers": version("transformers"),
    }
    return Transformers(causal.train(), metadata)


_LOAD_OPTIONS: dict[str, Any] = {"local_files_only": True, "trust_remote_code": False}


def _check_weights_fit(hf_config: "PreTrainedConfig", is_pretrained: bool) -> None:
    """Raise `ConfigError` if host memory can't hold a model's float32 weights, which every rank builds unsharded."""
    num_layers = getattr(hf_config.get_text_config(), "num_hidden_layers", 0)
    if num_layers > MAX_LAYERS:
        raise ConfigError(f"num_hidden_layers = {num_layers}: expected at most {MAX_LAYERS:,}; choose a smaller model")
    if is_pretrained and hf_config.dtype in (None, torch.float32):
        return  # Weights that need no conversion may stay memory-mapped.
    try:
        with torch.random.fork_rng(devices=[]), torch.device("meta"):
            count = sum(p.numel() for p in _from_config(copy.deepcopy(hf_config)).parameters())
    except Exception:  # Not every architecture can be built on the meta device.
        return
    check_fits(4 * count, f"a model of {count:,} parameters", "choose a smaller model")


def _from_config(hf_config: "PreTrainedConfig") -> "PreTrainedModel":
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_config(hf_config, dtype=torch.float32, trust_remote_code=False)


def _from_weights(path: Path) -> "PreTrainedModel":
    from transformers import AutoModelForCausalLM

    options = {"dtype": torch.float32, "use_safetensors": True, "output_loading_info": True}
    loaded: Any = AutoModelForCausalLM.from_pretrained(path, **options, **_LOAD_OPTIONS)
    causal, loading_info = loaded
    for kind, problem in (("missing_keys", "is missing"), ("mismatched_keys", "doesn't have the shape in the config")):
        if names := sorted(str(name) for name in loading_info[kind]):
            raise ValueError(f"tensor {names[0]} {problem}; download the model again")
    return causal


@torch.no_grad()
def _is_causal(causal: "PreTrainedModel") -> bool:
    """Return whether logits are independent of later tokens; some models are causal only if configured to be."""
    causal.eval()
    one, other = causal(input_ids=torch.tensor([[1, 2, 3, 4], [1, 2, 5, 6]]), use_cache=False).logits[:, :2]
    return torch.allclose(one, other, rtol=1e-3, atol=1e-5)
