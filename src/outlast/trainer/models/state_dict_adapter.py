"""Conversion between the built-in Llama and the Hugging Face format: config, tensor names and rotary row order."""

import dataclasses
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from outlast.errors import DataError
from outlast.trainer.models.hf_weights import CONFIG_FILE, HFWeights
from outlast.trainer.models.llama import Llama, LlamaArgs

_TOP_LEVEL_NAMES = {"tok_embeddings": "model.embed_tokens", "norm": "model.norm", "output": "lm_head"}
_BLOCK_NAMES = {
    "attention_norm": "input_layernorm",
    "attention.wq": "self_attn.q_proj",
    "attention.wk": "self_attn.k_proj",
    "attention.wv": "self_attn.v_proj",
    "attention.wo": "self_attn.o_proj",
    "ffn_norm": "post_attention_layernorm",
    "feed_forward.w1": "mlp.gate_proj",
    "feed_forward.w2": "mlp.down_proj",
    "feed_forward.w3": "mlp.up_proj",
}
_ROPE_SCALING = {"low_freq_factor": 1.0, "high_freq_factor": 4.0, "original_max_position_embeddings": 8192}
"""The RoPE scaling constants that `rope_table` implements; all published models use them."""


def to_hf_name(name: str) -> str:
    """Convert a parameter name of the built-in Llama to its Hugging Face name.

    For example, `layers.3.attention.wq.weight` becomes `model.layers.3.self_attn.q_proj.weight`.
    """
    module = name.removesuffix(".weight")
    if module in _TOP_LEVEL_NAMES:
        return f"{_TOP_LEVEL_NAMES[module]}.weight"
    _, number, inner = module.split(".", 2)
    return f"model.layers.{number}.{_BLOCK_NAMES[inner]}.weight"


def _has_rotary_rows(name: str) -> bool:
    """Return whether a parameter is a query or key projection, whose rows Hugging Face orders differently.

    The two rows of a rotary pair are adjacent in the built-in Llama, and half a head apart in Hugging Face's.
    """
    return name.endswith(("attention.wq.weight", "attention.wk.weight"))


def to_hf_state_dict(model: Llama) -> dict[str, Tensor]:
    """Return a model's weights with Hugging Face names and row order. Tied weights appear once."""
    out: dict[str, Tensor] = {}
    for name, p in model.named_parameters():
        w = p.detach()
        if _has_rotary_rows(name):
            w = w.unflatten(0, (-1, model.args.head_dim // 2, 2)).transpose(1, 2).flatten(0, 2)
        out[to_hf_name(name)] = w
    return out


class PretrainedWeights:
    """Loads Hugging Face weights as the initial parameters of a Llama; used as `Llama.start`.

    Args:
        weights: The Hugging Face model directory.
        args: Hyperparameters of the model that receives the weights.

    Raises:
        DataError: The hyperparameters differ, or a tensor is missing or has the wrong shape.
    """

    def __init__(self, weights: HFWeights, args: LlamaArgs) -> None:
        self.weights = weights
        self.head_dim = args.head_dim
        hf_args = dataclasses.replace(args_from_hf(weights), seq_len=args.seq_len)
        for field, value in dataclasses.asdict(hf_args).items():
            if (configured := getattr(args, field)) != value:
                raise DataError(
                    f"model.weights = {str(weights.path)!r} has {field} = {value}, but [model] has {configured}; run "
                    "`outlast import` to generate a matching config"
                )
        check_tensors(weights, hf_args)

    def __call__(self, name: str, lo: int, hi: int) -> Tensor:
        """Return rows `[lo, hi)` of a parameter, as fp32 on the CPU, reading only the heads or rows that are needed."""
        if not _has_rotary_rows(name):
            return self.weights.rows(to_hf_name(name), lo, hi)
        size = self.head_dim
        first = lo // size * size  # Rows are permuted within each head, so read complete heads.
        heads = self.weights.rows(to_hf_name(name), first, -(-hi // size) * size)
        reordered = heads.unflatten(0, (-1, 2, size // 2)).transpose(1, 2).flatten(0, 2)
        return reordered[lo - first : hi - first].contiguous()


def check_tensors(weights: HFWeights, args: LlamaArgs) -> None:
    """Check that a model directory has every tensor of a Llama with the given hyperparameters.

    Raises:
        DataError: A tensor is missing or has the wrong shape.
    """
    with torch.device("meta"):
        model = Llama(args)
    shapes = weights.shapes()
    for name, p in model.named_parameters():
        hf_name = to_hf_name(name)
        if hf_name not in shapes:
            raise DataError(
                f"{weights.path}: {hf_name} is missing; the files aren't a complete {args.n_layers}-layer model: "
                "download it again"
            )
        if shapes[hf_name] != tuple(p.shape):
            raise DataError(
                f"{weights.path}: {hf_name} has shape {shapes[hf_name]}; {CONFIG_FILE} implies {tuple(p.shape)}: "
                "download the model again"
            )


# --- config.json -----------------------------------------------------------------------------------

_SIZE_KEYS = {
    "hidden_size": "dim",
    "num_hidden_layers": "n_layers",
    "num_attention_heads": "n_heads",
    "num_key_value_heads": "n_kv_heads",
    "intermediate_size": "ffn_dim",
    "vocab_size": "vocab_size",
    "max_position_embeddings": "seq_len",
}
"""Hugging Face config keys mapped to `LlamaArgs` fields."""


def to_hf_config(
    model: Llama, vocab_size: int, stops: list[int], dtype: str, start: Sequence[int] = ()
) -> dict[str, Any]:
    """Return a model's `config.json`, in a form that all versions of transformers and other Hub clients accept.

    Args:
        model: The model to export.
        vocab_size: Number of embedding rows that are exported.
        stops: Token ids that stop generation.
        dtype: The dtype of the saved weights.
        start: The BOS ids.
    """
    a = model.args
    scaling = {"rope_type": "llama3", "factor": a.rope_factor, **_ROPE_SCALING}
    return {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        **{key: getattr(a, field) for key, field in _SIZE_KEYS.items()},
        "vocab_size": vocab_size,
        "head_dim": a.head_dim,
        "hidden_act": "silu",
        "attention_bias": False,
        "mlp_bias": False,
        "rms_norm_eps": a.norm_eps,
        "rope_theta": a.rope_theta,
        "rope_scaling": scaling if a.rope_factor != 1 else None,
        "tie_word_embeddings": is_tied(model),
        "bos_token_id": start[0] if len(start) == 1 else None,
        "eos_token_id": stops[0] if len(stops) == 1 else stops or None,
        "torch_dtype": dtype,
    }


def is_tied(model: Llama) -> bool:
    """Return whether the output head and the embedding are the same parameter, regardless of the config."""
    return model.output.weight is model.tok_embeddings.weight


def args_from_hf(weights: HFWeights) -> LlamaArgs:
    """Read the hyperparameters from a Hugging Face model directory.

    Raises:
        DataError: The model isn't a Llama, or uses features that the built-in Llama lacks.
    """
    c = weights.config
    where = weights.path / CONFIG_FILE
    kind = (c.get("architectures") or ["LlamaForCausalLM"])[0]
    if c.get("model_type") != "llama" or kind != "LlamaForCausalLM":
        raise DataError(
            f"{where}: found a {kind if c.get('architectures') else c.get('model_type')}, expected a "
            f'LlamaForCausalLM; train other architectures with model.name = "hf" and model.path = "{weights.path}"'
        )
    rope = c.get("rope_parameters") or c.get("rope_scaling") or {}
    rope_type = rope.get("rope_type", rope.get("type", "default"))
    sizes = {"num_key_value_heads": c.get("num_attention_heads"), "max_position_embeddings": 2048}
    sizes |= {key: c[key] for key in _SIZE_KEYS if c.get(key) is not None}
    for key in _SIZE_KEYS:
        if type(sizes.get(key)) is not int or sizes[key] < 1:
            raise DataError(f"{where}: {key} = {sizes.get(key)!r}; expected a positive integer: download it again")
    try:
        args = LlamaArgs(
            **{field: sizes[key] for key, field in _SIZE_KEYS.items()},
            tie_embeddings=bool(c.get("tie_word_embeddings", False)),
            rope_theta=float(rope.get("rope_theta") or c.get("rope_theta") or 10000.0),
            rope_factor=float(rope["factor"]) if rope_type == "llama3" else 1.0,
            norm_eps=float(c.get("rms_norm_eps", 1e-6)),
        )
    except (KeyError, TypeError, ValueError) as e:
        raise DataError(f"{where}: invalid RoPE or norm settings ({e}); download it again") from None
    constraints = {
        "rope_type": (rope_type, rope_type if rope_type in ("default", "llama3") else "default or llama3"),
        "hidden_act": (c.get("hidden_act", "silu"), "silu"),
        "head_dim": (c.get("head_dim") or args.head_dim, args.head_dim),
        "attention_bias": (c.get("attention_bias", False), False),
        "mlp_bias": (c.get("mlp_bias", False), False),
        "quantization_config": (c.get("quantization_config"), None),
    }
    if rope_type == "llama3":
        constraints |= {key: (rope.get(key), value) for key, value in _ROPE_SCALING.items()}
    for key, (found, expected) in constraints.items():
        if found != expected:
            raise DataError(
                f"{where}: {key} = {found!r}, but the built-in Llama supports only {expected!r}; train it with "
                f'model.name = "hf" and model.path = "{weights.path}"'
            )
    return args
