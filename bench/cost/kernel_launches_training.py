"""The QLoRA script that kernel_launches.py measures: `python kernel_launches_training.py STEPS LAYERS WIDTH`."""

import sys

from bench.cost import kernel_launches_counter  # before peft can import bitsandbytes

# isort: split
import torch
from transformers import BitsAndBytesConfig, LlamaForCausalLM, Trainer, TrainerCallback

from bench.cost.lora_workload import add_lora, make_arguments, make_data, make_llama


class Counts(TrainerCallback):
    def on_step_end(self, *args: object, **kwargs: object) -> None:
        kernel_launches_counter.record()


steps, layers, width = map(int, sys.argv[1:])
torch.manual_seed(0)
make_llama(layers, width).save_pretrained("base")
quantization = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True)
base = LlamaForCausalLM.from_pretrained("base", quantization_config=quantization, device_map={"": 0})
model = add_lora(base)
data, arguments = make_data(steps), make_arguments(steps, use_cpu=False)
with kernel_launches_counter.counting():
    Trainer(model, arguments, train_dataset=data, callbacks=[Counts()]).train()
