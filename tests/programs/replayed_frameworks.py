"""Scripts that don't call outlast and keep their best models: `replayed_frameworks.py transformers|lightning`."""

import sys
from pathlib import Path

import torch

OUTPUT = str(Path("output").absolute())
TEXTS = [f"sentence number {i} of forty" for i in range(40)]


def transformers_script():
    import transformers

    tokenizer = transformers.ByT5Tokenizer()
    model = transformers.GPT2LMHeadModel(
        transformers.GPT2Config(vocab_size=len(tokenizer), n_embd=16, n_layer=1, n_head=2)
    )
    rows = [tokenizer(text) for text in TEXTS]
    every = {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 2, "logging_steps": 1}
    sizes = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 3, "num_train_epochs": 1}
    args = transformers.TrainingArguments(OUTPUT, **every, **sizes, save_total_limit=1, load_best_model_at_end=True)
    collator = transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False)
    trainer = transformers.Trainer(model, args, collator, rows, rows[:4])
    trainer.train()
    trainer.save_model()


def lightning_script():
    import lightning

    class Regression(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.1), torch.nn.Linear(8, 1))

        def training_step(self, x, index):
            self.log("loss", loss := (self.net(x) - x.sum(1, keepdim=True)).square().mean())
            return loss

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    best = lightning.pytorch.callbacks.ModelCheckpoint(OUTPUT, monitor="loss")
    trainer = lightning.Trainer(max_epochs=3, accumulate_grad_batches=3, callbacks=[best], default_root_dir=OUTPUT)
    trainer.fit(Regression(), torch.utils.data.DataLoader(torch.randn(48, 4), 4, shuffle=True))


if __name__ == "__main__":
    {"transformers": transformers_script, "lightning": lightning_script}[sys.argv[1]]()
