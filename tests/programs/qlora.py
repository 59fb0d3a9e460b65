"""An unmodified QLoRA script with TRL: `python qlora.py MODEL`. `STOP_AT` in the environment preempts it at a step."""
# pyright: reportArgumentType=false, reportCallIssue=false

import os
import signal
import sys

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer, BitsAndBytesConfig, TrainerCallback, set_seed
from trl import SFTConfig, SFTTrainer


class Preempt(TrainerCallback):
    def on_step_end(self, args, state, control, optimizer, **_):
        if state.global_step == 1:
            paged = [state for state in optimizer.state.values() if getattr(state["state1"], "is_paged", False)]
            assert 0 < len(paged) < len(optimizer.state), "only large parameters have paged state"
        if str(state.global_step) == os.environ.get("STOP_AT"):
            os.kill(os.getpid(), signal.SIGTERM)


set_seed(0)
quantization = BitsAndBytesConfig(
    load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True, bnb_4bit_compute_dtype=torch.bfloat16
)
model = AutoModelForCausalLM.from_pretrained(sys.argv[1], quantization_config=quantization, device_map={"": 0})
rows = [{"input_ids": [3 + (i * k + k) % 29 for k in range(5 + i % 3)]} for i in range(24)]
arguments = SFTConfig(
    "out",
    max_steps=6,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=int(os.environ.get("ACCUMULATE", "2")),
    optim="paged_adamw_8bit",
    gradient_checkpointing=True,
    bf16=True,
    learning_rate=1e-3,
    train_sampling_strategy="sequential",
    logging_steps=1,
    save_steps=int(os.environ.get("SAVE_STEPS", "2")),
    report_to=[],
    disable_tqdm=True,
)
# bitsandbytes pages the state of parameters with 100,000 elements or more.
adapter = LoraConfig(r=8, rank_pattern={"up_proj": 256}, target_modules=["q_proj", "up_proj"], task_type="CAUSAL_LM")
trainer = SFTTrainer(
    model,
    arguments,
    train_dataset=Dataset.from_list(rows),
    processing_class=AutoTokenizer.from_pretrained(sys.argv[1]),
    peft_config=adapter,
    callbacks=[Preempt()],
)
trainer.train()
trainer.save_model("adapter")
