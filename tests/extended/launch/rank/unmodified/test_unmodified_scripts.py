"""`outlast launch` with scripts that don't call outlast, or that set no seed."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from cases import by_check, in_full
from forked import FRAMEWORKS, outlast
from holds import Hold, hold_env

from outlast.errors import EXIT_FAILED, EXIT_OK, EXIT_REFUSED, EXIT_STOPPED
from tests.system.launch.rank.unmodified.test_unmodified_scripts import PRELUDE, STEP, launch, resume

TRANSFORMERS = """
from transformers import Trainer, TrainingArguments

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = layers
    def forward(self, x, labels):
        return {"loss": (self.layers(x) - labels).square().mean()}

class Announcing(Trainer):
    def train(self, *args, **kwargs):
        assert not hasattr(self, "has_announced")
        self.has_announced = True
        return super().train(*args, **kwargs)

args = TrainingArguments(out, max_steps=12, learning_rate=0.1, use_cpu=True, report_to="none", save_steps=4,
    per_device_train_batch_size=4, gradient_accumulation_steps=2, disable_tqdm=True)
trainer = Announcing(Model(), args, train_dataset=[{"x": x, "labels": y} for x, y in data])
trainer.train()
finish(layers, out)
trainer.save_model(f"{out}/saved")
"""
MODULE = """
class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = layers
    def training_step(self, batch, index):
        return (self.layers(batch[0]) - batch[1]).square().mean()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)
    def train_dataloader(self):
        return torch.utils.data.DataLoader(data, batch_size=4)

settings = dict(max_steps=12, accumulate_grad_batches=2, default_root_dir=out, enable_progress_bar=False)
"""
FIT = """
trainer = L.Trainer(**settings)
trainer.fit(Model())
finish(layers, out)
trainer.save_checkpoint(f"{out}/saved")
"""
CLI = """
from lightning.pytorch.cli import LightningCLI
trainer = LightningCLI(Model, trainer_defaults=settings, args=["fit"], seed_everything_default=7).trainer
finish(layers, out)
trainer.save_checkpoint(f"{out}/saved")
"""
SCRIPTS = {
    "transformers": (TRANSFORMERS, "transformers.trainer"),
    "lightning": (f"import lightning as L{MODULE}{FIT}", "lightning"),
    "pytorch_lightning": (f"import pytorch_lightning as L{MODULE}{FIT}", "pytorch_lightning"),
    "LightningCLI": (f"import lightning as L{MODULE}{CLI}", "lightning.pytorch.cli"),
}
"""Name -> the script after `PRELUDE`, and the module that the fork server preloads."""
LOOP = """
import outlast
optimizer = torch.optim.SGD(layers.parameters(), 0.1)
with outlast.run("run", layers, optimizer, steps=6) as run:
    for step in run:
        for microbatch in step:
            if "--nondeterministic" in sys.argv:
                torch.use_deterministic_algorithms(True)
                torch.zeros(2).put_(torch.tensor([0]), torch.ones(1))
            x, y = data[microbatch.number]
            microbatch.backward((layers(x) - y).square().mean(), 1)
        optimizer.step()
        optimizer.zero_grad()
        if step == 3 and "--stop" in sys.argv and once("stopped"):
            os.kill(os.getpid(), signal.SIGTERM)
if run.is_leader:
    finish(layers, out)
"""


def final_weights(directory: Path) -> torch.Tensor:
    (file,) = {file.resolve() for file in directory.glob("out/*/final.pt")}
    return torch.cat([tensor.flatten() for tensor in torch.load(file, weights_only=True).values()])


def run_plainly(directory: Path, script: str, seed: int) -> torch.Tensor:
    directory.mkdir()
    (directory / "train.py").write_text(f"import torch; torch.manual_seed({seed}){PRELUDE}{script}")
    code, output = FRAMEWORKS.run(directory, ["train.py"])
    assert code == EXIT_OK, output
    return final_weights(directory)


@pytest.mark.parametrize("name", by_check(["lightning"], full=SCRIPTS))
def test_script_survives_kills_and_writes_its_model_once_into_one_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    pytest.importorskip("jsonargparse" if name == "LightningCLI" else name)
    script, preload = SCRIPTS[name]
    monkeypatch.setenv("OUTLAST_PRELOAD", preload)
    faults = ["--fault_tolerance.min_replica_size=2", "--chaos=kill g0 at step 5", "--", "--die-at-end"]
    code, out = launch(tmp_path, script, "--groups=2", *faults, **hold_env(Hold(8, deaths=1)))
    assert code == EXIT_OK and "2 restarts" in out, out
    assert out.count("outlast: making ") == out.count("sets no seed") == 1, out
    (folder,) = {file.parent.resolve() for file in tmp_path.glob("out/*/*")}
    assert (tmp_path / "writes").read_text() == "saved\n" and (folder / "saved").exists()
    assert len([*folder.glob("lightning_logs/*")]) == (name != "transformers")
    seed = re.findall(r"--default-seed (\d+)", out)[0]
    monkeypatch.delenv("OUTLAST_PRELOAD")
    code, out = launch(tmp_path / "alone", script, "--groups=1", f"--default-seed={seed}")
    assert code == EXIT_OK and torch.equal(final_weights(tmp_path), final_weights(tmp_path / "alone")), out
    torch.testing.assert_close(final_weights(tmp_path), run_plainly(tmp_path / "plain", script, int(seed)))


def test_directory_with_a_unique_name_is_reused_and_a_failure_after_training_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OUTLAST_PRELOAD", "transformers.trainer")
    script = "out = f'unique/{uuid.uuid4()}'" + TRANSFORMERS.replace("finish(layers, out)", "sys.exit('no disk')")
    code, out = launch(tmp_path, script, "--groups=2", "--chaos=kill all at step 6", "--checkpoint.interval=2")
    assert code == EXIT_FAILED and "failed after the training loop" in out and out.count("outlast: no disk") == 1, out
    assert len({file.parent.resolve() for file in tmp_path.glob("unique/*/checkpoint-*")}) == 1


@pytest.mark.parametrize("name", ["transformers", *in_full("lightning")])
def test_single_process_resumes_an_unseeded_trainer(tmp_path: Path, name: str) -> None:
    script = """
import os, sys, torch
from torch import nn
out, finish = ".", lambda *_: None
data = [(torch.full((4,), i / 48), torch.ones(1)) for i in range(48)]
layers, calls = nn.Sequential(nn.Linear(4, 64), nn.Linear(64, 1)), []
def stop(*_):
    calls.append(0)
    if len(calls) == 10 and sys.argv[1:]:
        os.kill(os.getpid(), 15)
nn.modules.module.register_module_forward_hook(lambda module, *_: stop() if module is layers else None)
""" + re.sub(r"trainer\.(train|fit)\(", r"survive(trainer).\1(", SCRIPTS[name][0])
    script = script.replace(
        "\nclass Model", f"\nfrom outlast.{name.replace('transformers', 'hf')} import survive\nclass Model"
    )
    (tmp_path / "train.py").write_text(script)
    first, second = (
        subprocess.run([sys.executable, "train.py", *args], cwd=tmp_path, capture_output=True, text=True, timeout=600)
        for args in (["--stop"], [])
    )
    assert (first.returncode, second.returncode) == (EXIT_STOPPED, EXIT_OK), first.stderr + second.stderr
    assert "the script set no seed" in second.stdout and "resumed from step" in second.stdout


def test_warm_up_step_is_allowed_before_a_loop_in_a_module_that_is_imported_later(tmp_path: Path) -> None:
    (tmp_path / "loop.py").write_text(f"from __main__ import *{LOOP}")
    code, out = launch(tmp_path, f"{STEP}import loop", "--groups=1")
    assert code == EXIT_OK, out


@pytest.mark.parametrize("name", ["lightning", *in_full("transformers")])
def test_healthy_launch_of_one_group_mentions_no_internals(tmp_path: Path, name: str) -> None:
    counting = """
num_calls = 0
def count(*args):
    global num_calls
    num_calls += 1
from torch.optim.optimizer import register_optimizer_step_post_hook
register_optimizer_step_post_hook(count)
"""
    code, out = launch(tmp_path, counting + SCRIPTS[name][0], "--data-parallel=1", "--checkpoint.store=store")
    assert code == EXIT_OK and "fault-tolerant" in out and "also saving" not in out, out
    assert not re.search("lighthouse|survive", out), out


def test_opt_out_runs_the_script_untouched(tmp_path: Path) -> None:
    code, out = launch(tmp_path, f"{STEP}print('trained')", "--groups=1", "--no-survive")
    assert code == EXIT_REFUSED and "trained" in out and "exited without calling outlast.run" in out, out


def test_resume_keeps_the_seed_and_the_batch(tmp_path: Path) -> None:
    code, out = launch(tmp_path, LOOP, "--groups=1", "--data-parallel=2", "--", "--stop")
    assert code == EXIT_STOPPED and "each step has 2 microbatches" in out, out
    seed = re.findall(r"--default-seed (\d+)", out)[0]
    code, out = resume(tmp_path, "--data-parallel=3")
    assert code == EXIT_REFUSED and "was started with --data-parallel 2" in out and out.count("\n") == 1, out
    code, out = resume(tmp_path, "--groups=3")
    assert code == EXIT_OK and "3 groups" in out and "each step has 2 microbatches" in out, out
    code, out = launch(tmp_path / "alone", LOOP, "--groups=1", "--data-parallel=2", f"--default-seed={seed}")
    assert code == EXIT_OK and torch.equal(final_weights(tmp_path), final_weights(tmp_path / "alone")), out


def test_operation_without_a_deterministic_kernel_ends_a_strict_script_without_restarts(tmp_path: Path) -> None:
    code, out = launch(tmp_path, LOOP, "--groups=1", "--", "--nondeterministic")
    assert code == EXIT_REFUSED and "put_ has no deterministic kernel" in out, out
    assert "remove the request" in out and "0 restarts" in out


def test_sets_have_the_same_order_in_a_resume_a_replay_and_a_branch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = f"layers[1].bias.data += hash('a') % 997 / 997{LOOP}"
    monkeypatch.setenv("PYTHONHASHSEED", "7")
    assert launch(tmp_path, script, "--groups=1", "--", "--stop")[0] == EXIT_STOPPED
    monkeypatch.delenv("PYTHONHASHSEED")
    for command in (
        "launch --run-dir=run",
        "replay run --step=5",
        "branch run new --step=5",
        "launch train.py --groups=1 --run-dir=new -- --stop",
    ):
        done = outlast(*command.split(), cwd=tmp_path)
        assert done.returncode == EXIT_OK, done.stdout + done.stderr


FROM_LAST = """
class Kill(L.Callback):
    def on_train_batch_end(self, trainer, *_):
        if "--kill" in sys.argv and trainer.global_step == 20 and once("died"):
            time.sleep(2)  # for the checkpoint in the background
            os.kill(os.getpid(), signal.SIGKILL)

last = L.pytorch.callbacks.ModelCheckpoint("checkpoints", save_last=True)
trainer = L.Trainer(**settings | {"max_steps": STEPS}, callbacks=[last, Kill()])
trainer.fit(Model(), ckpt_path="last")
finish(layers, out)
"""


@pytest.mark.parametrize("prior_steps", [0, *in_full(6)])
def test_lightning_script_that_asks_for_its_last_checkpoint_survives_a_kill(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, prior_steps: int
) -> None:
    script, directory = f"import lightning as L{MODULE}{FROM_LAST}", tmp_path / "launched"
    expected = run_plainly(tmp_path / "plain", script.replace("STEPS", "24"), 1)
    if prior_steps:
        run_plainly(directory, script.replace("STEPS", str(prior_steps)), 1)
        next(directory.glob("out/*/final.pt")).unlink()
    monkeypatch.setenv("OUTLAST_PRELOAD", "lightning")
    options = "--groups=1", "--default-seed=1", "--checkpoint.interval=5", "--", "--kill"
    code, out = launch(directory, script.replace("STEPS", "24"), *options)
    assert code == EXIT_OK and "1 restart" in out, out
    assert (directory / "run/starting_point/copy").exists() == bool(prior_steps)
    torch.testing.assert_close(final_weights(directory), expected)


def test_script_may_refuse_its_own_output(tmp_path: Path) -> None:
    code, out = launch(tmp_path, f"os.mkdir('output'){LOOP}", "--groups=1", "--", "--stop")
    assert code == EXIT_STOPPED, out
    code, out = resume(tmp_path)
    assert code == EXIT_OK and "0 restarts" in out, out


@pytest.mark.parametrize("refusal", ["raise ValueError('not empty')", *in_full("sys.exit(2)", "sys.exit()")])
def test_script_that_refuses_an_unobserved_output_is_told_that_it_runs_again(tmp_path: Path, refusal: str) -> None:
    code, out = launch(tmp_path, f"if not once('output'): {refusal}{LOOP}", "--groups=1", "--", "--stop")
    assert code == EXIT_STOPPED and "runs again" not in out, out
    code, out = resume(tmp_path)
    assert code != EXIT_OK and "The script runs again at each restart" in out, out
