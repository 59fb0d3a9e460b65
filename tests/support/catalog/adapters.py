"""PEFT's methods, on a Llama."""

import inspect

import peft

from catalog.hf_training import STEPS, HfTraining, text_rows, tiny_llama, training_of
from catalog.kinds import Kind
from catalog.tiny_configs import FIRST_WORD, VOCAB_SIZE, WIDTH

SETTINGS = {
    "task_type": "CAUSAL_LM",
    "target_modules": ["q_proj", "v_proj"],
    "num_virtual_tokens": 4,
    "encoder_hidden_size": WIDTH,
    "hidden_size": WIDTH,
}
"""Each method gets those that its config has."""
OVERRIDES = {
    "ADALORA": {"total_step": STEPS},
    "ADAMSS": {"r": 8, "num_subspaces": 2},
    "ADAPTION_PROMPT": {"target_modules": "self_attn", "adapter_len": 2, "adapter_layers": 1},
    "C3A": {"block_size": 8},
    "CPT": {"cpt_token_ids": [10, 11, 12, 13], "cpt_mask": [1] * 4, "cpt_tokens_type_mask": [1, 2, 3, 4]},
    "IA3": {"feedforward_modules": []},
    "MISS": {"r": 8},
    "ROAD": {"group_size": 8},
    "SHADOW": {"target_modules": None},
    "SHIRA": {"r": 4},
    "TRAINABLE_TOKENS": {"target_modules": None, "token_indices": [*range(FIRST_WORD, VOCAB_SIZE)]},
    "VBLORA": {"vector_length": 8},
    "WAVEFT": {"n_frequency": 64},
    "XLORA": {"adapters": {"0": "first", "1": "second"}},
}
_NEED_TASK_IDS = ("MULTITASK_PROMPT_TUNING", "POLY")


def names() -> list[str]:
    return sorted(method.value for method in peft.PEFT_TYPE_TO_CONFIG_MAPPING)


def build(name: str) -> HfTraining:
    config_class = peft.PEFT_TYPE_TO_CONFIG_MAPPING[name]
    accepted = inspect.signature(config_class).parameters
    settings = {key: value for key, value in SETTINGS.items() if key in accepted} | OVERRIDES.get(name, {})
    settings |= {key: 0.0 for key in accepted if "dropout" in key and type(accepted[key].default) is float}
    for directory in settings.get("adapters", {}).values():
        peft.get_peft_model(tiny_llama(), peft.LoraConfig(init_lora_weights=False)).save_pretrained(directory)
    rows = [row | {"task_ids": 0} if name in _NEED_TASK_IDS else row for row in text_rows()]
    return training_of(peft.get_peft_model(tiny_llama(), config_class(**settings)), rows)


KIND = Kind(names, build, healed="LORA")
