"""The model, the data and the settings that the scripts of lora.py and kernel_launches.py share."""

import torch
from peft import LoraConfig, get_peft_model
from torch import Tensor, nn
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedModel, TrainingArguments


def make_llama(layers: int, width: int) -> LlamaForCausalLM:
    """Return a Llama with random weights and a vocabulary of bytes."""
    config = LlamaConfig(
        vocab_size=256, hidden_size=width, intermediate_size=2 * width, num_hidden_layers=layers, num_attention_heads=4
    )
    return LlamaForCausalLM(config)


def add_lora(base: PreTrainedModel) -> nn.Module:
    """Return a model with an adapter on every linear layer."""
    return get_peft_model(base, LoraConfig(r=8, target_modules="all-linear", task_type="CAUSAL_LM"))


def make_data(steps: int) -> list[dict[str, Tensor]]:
    """Return random sequences for a number of steps."""
    return [{"input_ids": row, "labels": row} for row in torch.randint(256, (4 * steps, 32))]


def make_arguments(steps: int, use_cpu: bool) -> TrainingArguments:
    """Return the settings of a run with two microbatches per step, which saves and reports nothing."""
    return TrainingArguments(
        "out",
        max_steps=steps,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        save_strategy="no",
        report_to="none",
        use_cpu=use_cpu,
        disable_tqdm=True,
    )
