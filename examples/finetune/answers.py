"""Fine-tune a small language model to answer questions about cooking: `python answers.py [MODEL] [STEPS]`."""

import json
import sys
from pathlib import Path

import torch
from datasets import Dataset
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments, set_seed

MODEL = sys.argv[1] if len(sys.argv) > 1 else "distilbert/distilgpt2"
STEPS = int(sys.argv[2]) if len(sys.argv) > 2 else 200
QUESTIONS = ("Why do onions make me cry?", "What does to blanch mean?", "Where should I keep apples?")

set_seed(1)
tokenizer = AutoTokenizer.from_pretrained(MODEL)


def tokenize(text):
    return tokenizer(text)["input_ids"]


def encode_example(question, answer):
    """Tokenize one example. The label -100 excludes the prompt from the loss."""
    prompt, completion = tokenize(f"Question: {question}\nAnswer:"), tokenize(f" {answer}{tokenizer.eos_token}")
    return {"input_ids": prompt + completion, "labels": [-100] * len(prompt) + completion}


def collate(rows):
    longest = max(len(row["input_ids"]) for row in rows)
    padding = {"input_ids": tokenizer.eos_token_id, "labels": -100}
    return {
        name: torch.tensor([row[name] + [pad] * (longest - len(row[name])) for row in rows])
        for name, pad in padding.items()
    }


adapter = LoraConfig(
    task_type="CAUSAL_LM", r=4, lora_alpha=16, target_modules=["c_attn", "c_proj", "c_fc"], fan_in_fan_out=True
)
arguments = TrainingArguments(
    "runs/finetune",
    max_steps=STEPS,
    per_device_train_batch_size=4,
    gradient_accumulation_steps=2,  # microbatches per step, which the groups share
    learning_rate=3e-3,
    logging_steps=20,
    report_to="none",
)
lines = Path(__file__).with_name("kitchen.jsonl").read_text().splitlines()
rows = Dataset.from_list([encode_example(**json.loads(line)) for line in lines])
trainer = Trainer(get_peft_model(AutoModelForCausalLM.from_pretrained(MODEL), adapter), arguments, collate, rows)
trainer.train()
trainer.save_model("runs/finetune/adapter")

if trainer.is_world_process_zero():
    model = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(MODEL), "runs/finetune/adapter").eval()
    for question in QUESTIONS:
        prompt = torch.tensor([tokenize(f"Question: {question}\nAnswer:")])
        out = model.generate(input_ids=prompt, max_new_tokens=40, do_sample=False, pad_token_id=tokenizer.eos_token_id)
        print(question, tokenizer.decode(out[0, prompt.shape[1] :], skip_special_tokens=True).strip())
