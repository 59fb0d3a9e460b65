"""Stock programs of each front end print only the expected lines through a start, a heal, a stop and a resume."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from paths import SUPPORT
from runs import corpus

from outlast.core.events import read_events

LOOP = """
import filelock, torch, outlast
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

class Metric:
    def compute(self):
        self.locks = [filelock.FileLock(".lock")]  # as those of the evaluate package do

torch.manual_seed(0)
metric = Metric()
loader = DataLoader(TensorDataset(torch.randn(32, 8), torch.randint(3, (32,))), batch_size=4, shuffle=True)
model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(0.1), nn.Linear(16, 3))
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
with outlast.run("run", model, optimizer, scheduler, data=loader, epochs=2) as run:
    for epoch in run.epochs():
        for i, step in epoch.steps():
            for x, y in step:
                nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
        scheduler.step()
        metric.compute()
if run.is_leader:
    torch.save(model.state_dict(), "model.pt")
"""
TRANSFORMERS = """
import datasets, torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments, set_seed

set_seed(0)
tokens = torch.randint(32, (32, 8)).tolist()
data = datasets.Dataset.from_dict({"input_ids": tokens, "labels": tokens})
sizes = dict(hidden_size=16, intermediate_size=32, num_hidden_layers=1, num_attention_heads=2, vocab_size=32)
args = TrainingArguments("out", num_train_epochs=2, per_device_train_batch_size=4, eval_strategy="epoch",
    logging_steps=2, use_cpu=True)
trainer = Trainer(LlamaForCausalLM(LlamaConfig(**sizes)), args, train_dataset=data, eval_dataset=data)
trainer.train()
trainer.save_model()
"""
LIGHTNING = """
import lightning as L, torch, torchmetrics
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

class Classifier(L.LightningModule):
    def __init__(self, lr=1e-3):
        super().__init__()
        self.save_hyperparameters()
        self.layers = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Dropout(0.1), nn.Linear(16, 3))
        self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=3)
    def training_step(self, batch, batch_idx):
        loss = nn.functional.cross_entropy(self.layers(batch[0]), batch[1])
        self.log("loss", loss, prog_bar=True)
        return loss
    def validation_step(self, batch, batch_idx):
        self.accuracy(self.layers(batch[0]), batch[1])
        self.log("accuracy", self.accuracy, prog_bar=True)
    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), self.hparams.lr)

L.seed_everything(42)
data = TensorDataset(torch.randn(32, 8), torch.randint(3, (32,)))
model, trainer = Classifier(), L.Trainer(max_epochs=2, log_every_n_steps=2)
L.pytorch.tuner.Tuner(trainer).lr_find(model, DataLoader(data, batch_size=4), max_lr=0.1, num_training=15)
trainer.fit(model, DataLoader(data, batch_size=4, shuffle=True), DataLoader(data, batch_size=4))
"""
CONFIG = """
[data]
path = "{corpus}"
[model]
flavor = "demo"
dim = 32
n_layers = 1
[training]
steps = 8
seq_len = 16
local_batch_size = 2
global_batch_size = 4
[lr_scheduler]
warmup_steps = 2
"""
SCRIPTS = {"loop": LOOP, "transformers": TRANSFORMERS, "lightning": LIGHTNING}


def write_programs(directory: Path) -> list[Path]:
    """Write each front end's program into a directory of its own, and return those."""
    common = ["--run-dir=run", "--page=off", "--checkpoint.store=store"]
    common.append("--fault_tolerance.min_replica_size=2")  # the survivor waits, so that the heal needs no timing
    programs = {name: (text, "train.py", ["train.py", "--data-parallel=2"]) for name, text in SCRIPTS.items()}
    programs["built-in"] = CONFIG.format(corpus=corpus()), "config.toml", ["--config=config.toml", "--groups=2"]
    for name, (text, file, args) in programs.items():
        (directory / name).mkdir()
        (directory / name / file).write_text(text)
        (directory / name / "args.json").write_text(json.dumps([*args, *common]))
    return [directory / name for name in programs]


COMMON = (
    r"outlast launch: 2 groups, run directory \S+, lighthouse \S+",
    r"outlast launch: the store \S+ is a local directory, not a bucket: .*",
    r"outlast launch: uploaded this launch's first checkpoint, of step \d+, to \S+",
    r"outlast launch: to follow the run: outlast watch store",
    r"outlast launch: g1: outlast didn't send that SIGKILL\. .*",
    r"outlast launch: g1: killed by SIGKILL; restarting",
    r"healed from g0 to step 3",
    r"outlast launch: SIGTERM: the groups exit after their current step, within 30 s",
    r"stopping after this step",
    r"outlast launch: g\d: stopped as asked",
    r"outlast launch: copied \d+ files to \S+",
    r"outlast launch: stopped as asked \(SIGTERM\): step 6/8 after \S+ 2 groups, 1 restart; to verify: .*",
    r"outlast launch: to resume: the command that started the run, on any host, with the store store",
    r"resumed from step 6, \S+",
    r"outlast launch: g\d: finished",
    r"outlast launch: time spent: \d+% computing, .*\d+% waiting for data, \d+% exchanging .*",
    r"outlast launch: finished: step 8/8 after \S+ 2 groups, 0 restarts; to verify: outlast audit store",
    r"outlast launch: to fetch the results: outlast download store DIR",
)
BATCH = r"--data-parallel 2: each step has 2 microbatches of 4 samples: the global batch size is 8"
VERIFIED = r"verified the resume: step 7 has the recorded loss"
BITWISE = "outlast launch: resumes: verified, bitwise as without faults"
SURVIVE = r"outlast: making Trainer\.(train|fit) fault-tolerant"
MOVED = r"outlast launch: moved .* to \S+/written/aside until the script has resumed"
EXPECTED = {
    "loop": (
        rf"{BATCH}; an epoch has 4 steps, so use that instead of len\(loader\) in a scheduler",
        *(MOVED, VERIFIED, BITWISE),
    ),
    "transformers": (SURVIVE, BATCH, MOVED, VERIFIED, BITWISE),
    "lightning": (
        *(SURVIVE, BATCH, MOVED, VERIFIED, BITWISE),
        r"epoch \d, step \d: loss \S+  accuracy \S+",
    ),
    "built-in": (r"8 steps are \S+ epochs of the text", r"step \d/8  loss \S+  lr \S+  grad norm .*"),
}
"""The lines that each program must print besides `COMMON`, without the prefix that names the group."""
OPTIONAL = (
    # These depend on how long things take.
    r"starting: loading code, model and data(  groups \S+( of \d+ possible)?)?(  .*%\|.*)?",
    r"step \d/8(  loss \S+)?(  \S+ \w+/s)?  groups \S+( of \d+ possible)?(  ETA \S+)?"
    r"(  last: (g1 killed|g1 healed|g\d stopped as asked|step 4 retried).*|  .*%\|.*)?",
    r"outlast launch: time lost to failures during this launch: about .*",
    r"step [147]: waiting: .* (ready|quorum).*",
    r"step [147]: waiting: the first microbatch is slow here .*",
    # Lightning's logger writes its hyperparameters before training.
    r"outlast launch: also uploading what the script wrote beside its results before training: \S+(, \S+)*",
    # The libraries print these without outlast too.
    r"\{'(loss|eval_loss|train_runtime)': .*\}",
    r".*100%\|.*\]",
    r"\[rank: 0\] Seed set to 42",
    r"[GT]PU available: .*",
    r".*The `srun` command is available on your system but is not used.*",
    r"💡 Tip: .*",
    r"\S+/_pytree\.py:\d+: `isinstance\(treespec, LeafSpec\)` is deprecated.*",
    r"`Trainer\.fit` stopped: `max_\w+=\d+` reached\.",
    r"\S+: You defined a `validation_step` but have no `val_dataloader`\. .*",
    r"Learning rate set to \S+|Restor(ing|ed all) states from .*|`weights_only` was not set, .*",
    # Lightning's tuner creates a process's log directory before the run begins.
    r"outlast: \S+/version_\d is now a link to \S+, with which the run began",
    r"\S+: Checkpoint directory \S+ exists and is not empty\.",
)


@pytest.mark.timing  # a group that is slow or dropped briefly causes further lines
def test_stock_programs_print_only_the_expected_lines(tmp_path: Path) -> None:
    directories, problems = write_programs(tmp_path), list[str]()
    subprocess.run([sys.executable, SUPPORT / "stock_runs.py", *directories], check=True, timeout=900)
    for directory in directories:
        name, expected = directory.name, (*COMMON, *EXPECTED[directory.name])
        lines = [re.sub(r"^\[g\d\] ", "", line) for line in (directory / "out.txt").read_text().splitlines()]
        unexpected = [line for line in lines if not any(re.fullmatch(p, line) for p in (*expected, *OPTIONAL))]
        missing = [pattern for pattern in expected if not any(re.fullmatch(pattern, line) for line in lines)]
        retries = [e for e in read_events(directory / "run") if e["kind"] == "retry" and e["step"] > 8]
        problems += [f"{name} printed: {line}" for line in unexpected]
        problems += [f"{name} didn't print: {pattern}" for pattern in missing]
        problems += [f"{name} retried after its last step: {event['cause']}" for event in retries]
    assert not problems, "\n".join(problems)
