"""`python folding_script.py transformers|lightning [hooked] [sharded]`: train `Wide` without calling outlast.

With `hooked`, the first rank of the first group has a hook that prevents folding there.
"""

import os
import sys
from typing import Any

import torch
from folding_probe import Wide, group, watch_overlap

STEPS, MICROBATCHES = 8, 4


def train_with_transformers(model: Wide, rows: Any) -> None:
    from transformers import Trainer, TrainingArguments

    sizes: dict[str, Any] = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": MICROBATCHES}
    sizes |= {"fsdp": True} if "sharded" in sys.argv else {}
    args = TrainingArguments("out", max_steps=STEPS, optim="adamw_torch", save_strategy="no", use_cpu=True, **sizes)
    Trainer(model, args, train_dataset=rows).train()


def train_with_lightning(model: Wide, rows: Any) -> None:
    import lightning as L

    class Module(L.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, batch: Any) -> torch.Tensor:
            return self.model(**batch)["loss"]

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters(), 1e-4)

    quiet: dict[str, Any] = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = L.Trainer(accelerator="cpu", max_steps=STEPS, accumulate_grad_batches=MICROBATCHES, **quiet)
    trainer.fit(Module(), torch.utils.data.DataLoader(rows, 2))


if __name__ == "__main__":
    for harness in ("forked", "__mp_main__"):  # they import outlast, so the launcher would leave this script alone
        sys.modules.pop(harness, None)
    watch_overlap()
    torch.manual_seed(0)
    wide = Wide(2000)  # a chunk is final during backward only if several follow it
    points = [{"x": x, "labels": x.sum()} for x in torch.randn(44, 3)]  # an epoch's last step is short
    if "hooked" in sys.argv and group() == 0 and os.environ.get("RANK", "0") == "0":
        wide.last.bias.register_post_accumulate_grad_hook(lambda _: None)
    {"transformers": train_with_transformers, "lightning": train_with_lightning}[sys.argv[1]](wide, points)
