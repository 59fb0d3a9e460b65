"""The QLoRA script that kernel_launches.py measures: `python kernel_launches_training.py STEPS LAYERS WIDTH`."""

import sys

from bench.cost import kernel_launches_counter  # before peft can import bitsandbytes

# isort: split
import torch
from peft import LoraConfig, get_peft_model
from transformers import BitsAndBytesConfig, LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments


class Counts(TrainerCallback):
    def on_step_end(self, *args: object, **kwargs: object) -> None:
        kernel_launches_counter.record()


steps, layers, width = map(int, sys.argv[1:])
torch.manual_seed(0)
config = LlamaConfig(
    vocab_size=256, hidden_size=width, intermediate_size=2 * width, num_hidden_layers=layers, num_attention_heads=4
)
LlamaForCausalLM(config).save_pretrained("base")
quantization = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True)
base = LlamaForCausalLM.from_pretrained("base", quantization_config=quantization, device_map={"": 0})
model = get_peft_model(base, LoraConfig(r=8, target_modules="all-linear", task_type="CAUSAL_LM"))
data = [{"input_ids": row, "labels": row} for row in torch.randint(256, (4 * steps, 32))]
arguments = TrainingArguments(
    "out",
    max_steps=steps,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=2,
    save_strategy="no",
    report_to="none",
    disable_tqdm=True,
)
with kernel_launches_counter.counting():
    Trainer(model, arguments, train_dataset=data, callbacks=[Counts()]).train()
