"""Fine-tunes a LoRA adapter with Unsloth and TRL: `unsloth_lora.py CONFIG.json`."""

from unsloth import FastLanguageModel  # isort: skip - it patches the libraries below

import json
import sys
from pathlib import Path

from datasets import Dataset
from trl import SFTConfig, SFTTrainer

config = json.loads(Path(sys.argv[1]).read_text())
model, tokenizer = FastLanguageModel.from_pretrained(config.pop("model"), max_seq_length=128, load_in_4bit=False)
model = FastLanguageModel.get_peft_model(model, r=8, lora_dropout=config.pop("lora_dropout"))
rows = map(json.loads, Path(config.pop("dataset")).read_text().splitlines())
dataset = Dataset.from_list([{"text": f"{row['instruction']} {row['output']}"} for row in rows])
trainer = SFTTrainer(model=model, processing_class=tokenizer, train_dataset=dataset, args=SFTConfig(**config))
trainer.train()
trainer.save_model()
