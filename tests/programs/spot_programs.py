"""One small training in each front end: `spot_programs.py loop|hf|lightning [OPTION]`. It writes weights.json.

If the file `slow` exists, the first process that computes a microbatch of step 3 removes it. Its microbatches then
take a second each, and it sends the signal that the file names to itself, or to the launcher. With the options
`decays`, `counts` and `table`, the top of the loop changes a large value, and only one microbatch is slow.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

import outlast

FRONT_END, OPTION = sys.argv[1], "".join(sys.argv[2:])
STEPS, MICROBATCHES, SLOW_STEP = 6, 32, 3


def pace(step: int) -> None:
    if step == SLOW_STEP and Path("slow").exists():
        number = getattr(signal, Path("slow").read_text())
        Path("slow").unlink()
        os.environ["IS_SLOW"] = "1"
        job = Path("run/job.json")
        os.kill(json.loads(job.read_text())["pid"] if job.exists() else os.getpid(), number)
        time.sleep(1.0)  # the rest of the step now seems to take 30 s
    time.sleep(1.0 if "IS_SLOW" in os.environ and OPTION not in ("decays", "counts", "table") else 0.005)


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.1), nn.Linear(8, 1))

    def forward(self, x, labels):
        return {"loss": (self.layers(x)[:, 0] - labels).square().mean()}


torch.manual_seed(0)
model, data = Net(), [{"x": x, "labels": x.sum()} for x in torch.randn(2 * MICROBATCHES * 4, 4)]

if FRONT_END == "loop":
    optimizer, count, counts = torch.optim.AdamW(model.parameters(), 0.01), 0, torch.ones(1000)
    table = dict.fromkeys(range(1000), 1)
    if OPTION == "sharded":
        torch.distributed.init_process_group("gloo")
        torch.distributed.fsdp.fully_shard(model := nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 1)))
        optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    with outlast.run("run", model, optimizer, data=DataLoader(data, 4), steps=STEPS, microbatches=MICROBATCHES) as run:
        for step in run:
            count += 1  # a checkpoint from within this step must have the earlier values of both
            optimizer.param_groups[0]["lr"] *= 0.9
            if OPTION == "decays":
                with torch.no_grad():
                    model.layers[0].weight.mul_(0.9)
            if OPTION == "counts":
                counts += 1
            if OPTION == "table":
                table[0] += 1
            for batch in step:
                loss = model(batch["x"]).square().mean() if OPTION == "sharded" else model(**batch)["loss"]
                (loss / count / counts[0] / table[0]).backward()
                pace(step)
            optimizer.step()
            optimizer.zero_grad()
    is_leader = run.is_leader
elif FRONT_END == "hf":
    import transformers

    from outlast.hf import survive

    args = transformers.TrainingArguments(
        "out",
        max_steps=STEPS,
        per_device_train_batch_size=4,
        gradient_accumulation_steps=MICROBATCHES,
        save_strategy="epoch" if OPTION == "saves" else "no",
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
    )
    trainer = survive(transformers.Trainer(model, args, train_dataset=data))
    model.register_forward_hook(lambda *_: pace(trainer.state.global_step + 1))
    trainer.train()
    is_leader = trainer.is_world_process_zero()
else:
    import lightning

    from outlast.lightning import survive

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = model

        def training_step(self, batch):
            pace(self.global_step + 1)
            return self.net(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.01)

    trainer = lightning.Trainer(
        max_steps=STEPS,
        accumulate_grad_batches=MICROBATCHES,
        enable_checkpointing=OPTION == "saves",
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        default_root_dir="out",
    )
    survive(trainer).fit(Module(), DataLoader(data, 4))
    is_leader = trainer.is_global_zero

weights = {name: getattr(t, "full_tensor", lambda t=t: t)().tolist() for name, t in model.state_dict().items()}
if is_leader:
    Path("weights.json").write_text(json.dumps(weights))
