"""An error names its cause, and its remedy works for the program as it was started."""

import shlex

import pytest
from cases import in_full
from forked import FRAMEWORKS, outlast

from outlast.errors import EXIT_OK, EXIT_REFUSED

TRAINER = """
import random, sys, torch
from transformers import Trainer, TrainingArguments

class Model(torch.nn.Linear):
    def forward(self, x):
        noise = random.SystemRandom().random() if "impure" in sys.argv else 0  # from outside the program
        return {"loss": super().forward(x).square().mean() * (1 + noise)}

is_edited = "edited" in sys.argv
torch.manual_seed(is_edited)
args = TrainingArguments("out", max_steps=2 + is_edited, adam_epsilon=0.1 + is_edited, use_cpu=True, report_to="none")
Trainer(Model(4, 1), args, train_dataset=[{"x": torch.ones(4)}] * 32).train()
"""
MANY_VALUES = """
import torch, outlast
model = torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(12)))
optimizer = torch.optim.SGD([{"params": [p]} for p in model.parameters()], 0.1)
with outlast.run("run", model, optimizer, steps=4, microbatches=2) as run:
    for step in run:
        for _ in step:
            model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        run.state["phase"] = f"group {run.group}"
"""


def launch(directory, source, *options):
    (directory / "train.py").write_text(source)
    done = outlast("launch", "train.py", "--run-dir=run", *options, cwd=directory, server=FRAMEWORKS)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.parametrize("argument, flag", [("edited", "--allow-change"), *in_full(("impure", "--survive check"))])
def test_an_unmodified_script_is_given_a_flag_that_works(tmp_path, argument, flag):
    if argument == "edited":
        assert launch(tmp_path, TRAINER, "--groups=1")[0] == EXIT_OK
    code, out = launch(tmp_path, TRAINER, "--groups=2", "--", argument)
    assert code == EXIT_REFUSED and flag in out and "outlast.run" not in out and "all else" not in out, out
    remedy = shlex.split(out[out.index(flag) :].splitlines()[0])
    code, out = launch(tmp_path, TRAINER, "--groups=2", *remedy, "--", argument)
    assert code == EXIT_OK, out


def test_a_value_that_differs_between_groups_is_named_among_hundreds(tmp_path):
    code, out = launch(tmp_path, MANY_VALUES, "--groups=2", "--fault_tolerance.min_replica_size=2")
    assert code == EXIT_REFUSED and "(run.state.phase differs)" in out, out
