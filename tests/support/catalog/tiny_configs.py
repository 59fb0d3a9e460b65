"""Makes any config of transformers tiny, by rules for the names of its settings.

A rule may be wrong for a model. The model then fails without outlast too, and is counted as not tested.
"""

import dataclasses
import re
from collections.abc import Mapping
from typing import Any

from transformers import PreTrainedConfig

from catalog.config_overrides import OVERRIDES

VOCAB_SIZE, WIDTH, LAYERS, HEADS, IMAGE_SIZE = 32, 32, 2, 2, 64
FIRST_WORD = 8
"""The token ids below this one are special."""

LIMITS = {
    r"vocab|codebook_size|^num_embeddings": VOCAB_SIZE,
    r"^(n_groups?|topk_group|o_groups|first_k_dense_replace|num_dense_layers|depths|num_block_repeats)$": 1,
    r"experts_per_tok|^moe_(top_?)?k$": 2,
    r"experts$|expert_num$": 4,
    r"layers$|^n_layer$|(^|_)depth$|num_blocks$": LAYERS,
    r"heads$|^n_head$": HEADS,
    r"^qk_[nr]ope_head_dim$|^rotary_dim$|d_state$|state_size$|^(mamba_)?chunk_size$": 8,
    r"head_(dim|size)$|^(d_kv|d_head|dim_head|kv_channels)$|rank$": WIDTH // HEADS,
    r"^image_size$": IMAGE_SIZE,
    r"^(num_filters|num_groups)$": 2,
    r"max_position_embeddings$|^n_positions$": 128,
    r"hidden_size|intermediate_size|(embedding|emb|proj|feed_forward)_size$|(^|_)(dims?|channels)$": WIDTH,
    r"^(d_model|d_ff|dff|dim_ff|d_inner|d_latents|n_embd)$": WIDTH,
}
"""The largest value of an integer, or of those in a list. The first pattern that is found in its name applies."""
UNSET_SIZES = {
    "head_dim": WIDTH // HEADS,
    "num_key_value_heads": HEADS,
    "n_routed_experts": 4,
    "n_shared_experts": 1,
    "num_experts_per_tok": 2,
    "vocab_size": VOCAB_SIZE,
}
"""Values for settings that default to None, although the model needs them."""
SPECIAL_TOKENS = ("pad", "bos|decoder_start", "eos", "^image_token", "^video_token", "^audio_token", "start|boi", "")
"""A special token's id is the index of the first pattern that is found in its name."""


def tiny_config(config_class: type[PreTrainedConfig], overrides: Mapping[str, Any] | None = None) -> PreTrainedConfig:
    """Return a tiny config without dropout. In `overrides`, a dictionary for a sub-config has that one's overrides."""
    return _shrink(config_class(), overrides or {})


def _shrink(config: PreTrainedConfig, overrides: Mapping[str, Any]) -> PreTrainedConfig:
    matching = [values for pattern, values in OVERRIDES.items() if re.fullmatch(pattern, config.model_type)]
    settings = {name: value for values in [*matching, overrides] for name, value in values.items()}
    default = type(config)()
    for field in dataclasses.fields(config):
        name = field.name
        value = _setting(config, name)
        if value is None and name in settings and name in config.sub_configs:
            value = config.sub_configs[name]()  # an optional part of the model
        if isinstance(value, PreTrainedConfig):
            settings[name] = _shrink(value, settings.get(name, {}))
        elif name in settings:
            continue
        elif _has_item_per_layer(config, name, value):
            other = next((item for item in value if item != value[0]), value[0])
            settings[name] = _shrink_value(name, [value[0], other])
        elif value is None and name in UNSET_SIZES:
            settings[name] = UNSET_SIZES[name]
        elif re.search(r"_token_(id|index)$", name):
            settings[name] = next(i for i, pattern in enumerate(SPECIAL_TOKENS) if re.search(pattern, name))
        elif field.default not in (None, "auto") or value != _setting(default, name):  # else the config derives it
            settings[name] = _shrink_value(name, value)
    if config.is_encoder_decoder:
        settings = {"pad_token_id": 0, "decoder_start_token_id": 1} | settings
    return type(config)(**settings)


def _setting(config: PreTrainedConfig, name: str) -> Any:
    """Return a setting. `getattr` would raise an error for one that some layers override."""
    return vars(config).get(config.attribute_map.get(name, name), getattr(type(config), name, None))


def _has_item_per_layer(config: PreTrainedConfig, name: str, value: Any) -> bool:
    """Return whether a setting lists the layers' types or the like. A hybrid model keeps two different ones."""
    is_list = isinstance(value, list | tuple) and not hasattr(config, "depths")  # those lists are of stages
    return is_list and len(value) == getattr(config, "num_hidden_layers", None) and len(value) > LAYERS


def _shrink_value(name: str, value: Any) -> Any:
    if isinstance(value, list | tuple):
        return type(value)(_shrink_value(name, item) for item in value)
    if type(value) is float and re.search(r"drop|jitter|^mask_\w+_prob$", name):
        return 0.0
    if type(value) is int:
        return next((min(value, limit) for pattern, limit in LIMITS.items() if re.search(pattern, name)), value)
    return False if name == "use_cache" else value
