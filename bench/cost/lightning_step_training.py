"""The unmodified Lightning script that `lightning_step.py` measures: `MODEL STEPS STEPS_PER_TURN ACCUMULATION`."""

import sys
import time
from pathlib import Path

import lightning as L
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics.classification import MulticlassAccuracy

NUM_CLASSES = 256


class Classifier(L.LightningModule):
    """Trains a network with AdamW, and logs its loss and accuracy."""

    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network, self.accuracy = network, MulticlassAccuracy(NUM_CLASSES, average="micro")

    def training_step(self, batch: list[Tensor]) -> Tensor:
        inputs, labels = batch
        output = self.network(inputs)
        logits = output if isinstance(output, Tensor) else output.logits
        loss = F.cross_entropy(logits, labels)
        self.log("loss", loss)
        self.log("accuracy", self.accuracy(logits, labels))
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(p for p in self.parameters() if p.requires_grad)


class Turns(L.Callback):
    """Waits for this process's next turn every few steps, and writes the CPU time before and after that."""

    def __init__(self, steps_per_turn: int) -> None:
        self.steps_per_turn = steps_per_turn

    def on_before_optimizer_step(self, trainer: L.Trainer, *_: object) -> None:
        turn, remainder = divmod(trainer.global_step + 1, self.steps_per_turn)
        if remainder or not trainer.is_global_zero:
            return
        with Path("times").open("a") as file:
            print(time.process_time(), file=file, flush=True)
            while not Path(f"turn-{turn}").exists():
                time.sleep(0.01)
            print(time.process_time(), file=file)


class LoraLlama(nn.Module):
    """A narrow Llama with LoRA, which takes embeddings and predicts the last token."""

    def __init__(self, width: int) -> None:
        import peft
        from transformers import LlamaConfig, LlamaForCausalLM

        super().__init__()
        sizes = {"hidden_size": width, "intermediate_size": width, "vocab_size": NUM_CLASSES}
        llama = LlamaForCausalLM(LlamaConfig(num_hidden_layers=32, num_attention_heads=2, **sizes))
        self.model = peft.get_peft_model(llama, peft.LoraConfig(r=2, target_modules="all-linear"))

    def forward(self, embeddings: Tensor) -> Tensor:
        return self.model(inputs_embeds=embeddings).logits[:, -1]


def build(model: str) -> tuple[nn.Module, tuple[int, ...]]:
    """Return a network and the shape of its batches."""
    if model == "mlp":
        network = nn.Sequential()
        for _ in range(3):
            network.extend([nn.Linear(256, 256), nn.BatchNorm1d(256), nn.ReLU()])
        return network, (128, 256)
    if model == "lora":
        return LoraLlama(width=16), (1, 4, 16)
    from transformers import ResNetConfig, ResNetForImageClassification

    widths = [64, 128, 256, 512]
    config = ResNetConfig(layer_type="basic", depths=[2, 2, 2, 2], hidden_sizes=widths, num_labels=NUM_CLASSES)
    return ResNetForImageClassification(config), (16, 3, 32, 32)


def main() -> None:
    """Train for one epoch of random data."""
    steps, steps_per_turn, accumulation = map(int, sys.argv[2:])
    torch.manual_seed(0)
    network, (batch_size, *shape) = build(sys.argv[1])
    num_samples = steps * accumulation * batch_size
    dataset = TensorDataset(torch.randn(num_samples, *shape), torch.randint(NUM_CLASSES, [num_samples]))
    trainer = L.Trainer(
        accelerator="cpu",
        max_epochs=1,
        accumulate_grad_batches=accumulation,
        enable_progress_bar=False,
        callbacks=[Turns(steps_per_turn)],
    )
    trainer.fit(Classifier(network), DataLoader(dataset, batch_size, shuffle=True))


if __name__ == "__main__":
    main()
