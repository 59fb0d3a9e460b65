"""Programs that use their ranks as under DDP: `python gathering.py loop|accelerate|trainer`."""
# pyright: reportArgumentType=false, reportIncompatibleMethodOverride=false, reportPrivateImportUsage=false

import os
import sys
from typing import Any

import torch
import torch.distributed as dist
from torch import nn


def train_loop() -> None:
    import outlast

    dist.init_process_group("gloo")
    model, loader = nn.Linear(2, 1), torch.utils.data.DataLoader(torch.randn(24, 2), 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.01 * dist.get_world_size())  # scales the rate
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / (len(loader) / 2))
    accumulation = 2 // int(os.environ["WORLD_SIZE"])  # divides the batch
    with outlast.run("run", model, optimizer, scheduler, data=loader, epochs=1, microbatches=accumulation) as run:
        for step in run:
            count = torch.tensor(0)
            for batch in step:
                dist.all_reduce(count := torch.tensor(len(batch)))  # counts the samples
                (model(batch).square().sum() / count).backward()
                dist.barrier()
                assert model.weight.grad is not None
            dist.all_reduce(count.clone())  # counts them in the update
            dist.all_reduce(torch.tensor(step.loss / dist.get_world_size()))
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
    print("size:", outlast.get_data_parallel_size())


def train_accelerate() -> None:
    from accelerate import Accelerator

    import outlast

    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2)
    model, optimizer, scheduler = Accelerator(cpu=True).prepare(model, optimizer, scheduler)
    with outlast.run("run", model, optimizer, scheduler, data=[*torch.randn(4, 2)], epochs=1) as run:
        for step in run:
            for batch in step:
                model(batch).square().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()


def train_trainer() -> None:
    import transformers

    class TokenMean(transformers.Trainer):
        def compute_loss(self, model: Any, inputs: Any, **_: Any) -> Any:
            logits, labels = model(input_ids=inputs["input_ids"]).logits, inputs["labels"]
            total = nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten(), reduction="sum")
            count = self.accelerator.gather(labels.ne(-100).sum()).sum()  # counts the tokens
            return total / count * self.accelerator.num_processes

    sizes = {"vocab_size": 16, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes, num_attention_heads=2))
    ids = torch.randint(16, (24, 6))
    rows = [{"input_ids": x, "labels": x.where(torch.arange(6) > i % 5, -100)} for i, x in enumerate(ids)]
    options = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "optim": "sgd", "learning_rate": 0.1}
    arguments = transformers.TrainingArguments("out", num_train_epochs=3, use_cpu=True, disable_tqdm=True, **options)
    (trainer := TokenMean(model, arguments, train_dataset=rows)).train()
    if trainer.is_world_process_zero():
        torch.save(model.state_dict(), "weights.pt")


if __name__ == "__main__":
    for harness in ("forked", "__mp_main__"):  # they import outlast, so the launcher wouldn't call `survive`
        sys.modules.pop(harness, None)
    torch.manual_seed(0)
    {"loop": train_loop, "accelerate": train_accelerate, "trainer": train_trainer}[sys.argv[1]]()
