"""`python golden_runs.py DIRECTORY`: train one tiny run per front end, and print what each has stored, as JSON.

It uses only released names, so that it also runs on older versions.
"""

import contextlib
import json
import sys
from pathlib import Path

import torch
from tiny_runs import tiny_config, tiny_trainer
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import outlast
from outlast.events import read_events
from outlast.trainer import Trainer

HOOKS = """open_data data_facts build_model init_weights build_optimizer make_sums begin more begin_step run_unit batch
loss settle commit learning_rate finish""".split()  # noqa: SIM905
X = torch.arange(96.0).reshape(24, 4).sin()
Y = X.sum(1, keepdim=True)


def small_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.1), nn.Tanh(), nn.Linear(8, 1))


def builtin(run_dir):
    tiny_trainer(tiny_config(run_dir)).train()


def semi_sync(run_dir):
    settings = {"semi_sync_method": "diloco", "sync_steps": 2, "num_fragments": 2}
    tiny_trainer(tiny_config(run_dir, fault_tolerance=settings, outer_optimizer={"lr": 0.7})).train()


def custom_loop(run_dir):
    model = small_model()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, fused=True)  # the last bit of torch.sqrt varies by CPU
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2)
    with outlast.run(run_dir, model, optimizer, scheduler, steps=4, units=3, digest_every=1) as run:
        for step in run:
            for unit in step:
                rows = unit.samples(2)
                unit.backward(nn.functional.mse_loss(model(X[rows]), Y[rows]), 2)
            optimizer.step()
            scheduler.step()
            run.state["loss"] = step.loss


def transformers_trainer(run_dir):
    import transformers

    from outlast.hf import survive

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = small_model()

        def forward(self, x, labels):
            return {"loss": nn.functional.mse_loss(self.layers(x), labels)}

    sizes = {"max_steps": 4, "per_device_train_batch_size": 2, "gradient_accumulation_steps": 2}
    args = transformers.TrainingArguments(run_dir, **sizes, use_cpu=True, report_to=[], disable_tqdm=True)
    rows = [{"x": x, "labels": y} for x, y in zip(X, Y, strict=True)]
    survive(transformers.Trainer(Model(), args, train_dataset=rows), digest_every=1).train()


def lightning_trainer(run_dir):
    import lightning

    from outlast.lightning import survive

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = small_model()

        def training_step(self, batch):
            return nn.functional.mse_loss(self.layers(batch[0]), batch[1])

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.01)

    quiet = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
    trainer = lightning.Trainer(max_steps=4, accumulate_grad_batches=2, default_root_dir=run_dir, **quiet)
    survive(trainer, digest_every=1).fit(Module(), DataLoader(TensorDataset(X, Y), 2))


def stored(directory):
    """Return the run's digests, and the keys of its last checkpoint."""
    (marker,) = directory.rglob("done.json")
    metadata = json.loads(max(marker.parent.glob("checkpoints/*/state.json")).read_text())
    events = list(read_events(marker.parent))
    return {
        "digests": [e["sha256"][:16] for e in events if e["kind"] == "digest"],
        "event fields": " ".join(sorted({f"{e['kind']}.{key}" for e in events for key in e})),
        "metadata keys": " ".join(sorted(metadata)),
        "object keys": " ".join(metadata.get("plain", ())),
        "fingerprint keys": "; ".join(sorted(metadata["trajectory"])),
    }


def hook_calls(run_dir):
    """Return the order in which a two-step run calls a subclass's hooks."""
    calls = []

    def recording(name):
        def method(self, *args, **kwargs):
            calls.append(name)
            return getattr(Trainer, name)(self, *args, **kwargs)

        return method

    cls = type("Recording", (Trainer,), {name: recording(name) for name in HOOKS})
    tiny_trainer(tiny_config(run_dir, training={"steps": 2, "global_batch_size": 4}), cls).train()
    return " ".join(calls)


if __name__ == "__main__":
    root, found = Path(sys.argv[1]), {}
    with contextlib.redirect_stdout(sys.stderr):
        for train in (builtin, semi_sync, custom_loop, transformers_trainer, lightning_trainer):
            train(str(root / train.__name__))
            found[train.__name__] = stored(root / train.__name__)
        found["hook_calls"] = hook_calls(root / "hooks")
    print(json.dumps(found, indent=1))
