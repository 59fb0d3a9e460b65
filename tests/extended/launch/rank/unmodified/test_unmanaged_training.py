"""`outlast launch` with programs that train where it can't protect them. Child interpreters are real."""

from pathlib import Path

import pytest
from cases import in_full
from forked import outlast

from outlast.errors import EXIT_OK, EXIT_REFUSED

FUNCTIONS = """
import multiprocessing, os, socket, subprocess, sys, torch
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)

def loop():
    import outlast
    with outlast.run("run", model, optimizer, steps=2) as run:
        for step in run:
            for _ in step:
                model(torch.ones(4)).backward()
            optimizer.step()

def trainer():
    from transformers import Trainer, TrainingArguments
    model.forward = lambda x: {"loss": (model.weight * x).sum()}
    args = TrainingArguments("out", max_steps=2, use_cpu=True, report_to="none")
    Trainer(model, args, train_dataset=[{"x": torch.ones(4)}] * 8).train()

def fabric():
    from lightning import Fabric
    Fabric(accelerator="cpu").setup_optimizers(optimizer).step()

def rank(number, port):
    os.environ["MASTER_PORT"] = str(port)
    torch.distributed.init_process_group("gloo", rank=number, world_size=2)

def spawn():
    with socket.create_server(("127.0.0.1", 0)) as reserved:
        torch.multiprocessing.spawn(rank, (reserved.getsockname()[1],), nprocs=2, join=False).join()

def child(call):
    return [sys.executable, "train.py", call]

if __name__ == "__main__":
    exec(sys.argv[1])
    open("ended", "w").close()
"""


def launch(directory: Path, call: str, groups: int = 1, **env: str) -> tuple[int, str]:
    (directory / "train.py").write_text(FUNCTIONS)
    words = "launch", "train.py", f"--groups={groups}", "--run-dir=run", "--page=off", "--", call
    done = outlast(*words, cwd=directory, FORKED_EXECS_CHILDREN="1", **env)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("call", "message"),
    [
        ("subprocess.run(child('trainer()'), capture_output=True)", "train.py --ranks-per-group=1 -- 'trainer()'`"),
        *in_full(
            ("os.execv(sys.executable, child('loop()'))", "train.py --ranks-per-group=1 -- 'loop()'`"),
            ("multiprocessing.get_context('fork').Pool(1).apply(loop)", "call the training function directly"),
            ("spawn()", "sets up its own ranks"),
            ("optimizer.step(); fabric()", "a Fabric optimizer made a step"),
            ("sys.exit(0)", "without calling outlast.run"),
            ("os._exit(0)", "without calling outlast.run"),
        ),
    ],
)
def test_program_is_rejected_with_a_remedy(tmp_path: Path, call: str, message: str) -> None:
    code, out = launch(tmp_path, call)
    assert code == EXIT_REFUSED and out.count(message) == 1 and "Traceback" not in out, out
    assert not (tmp_path / "ended").exists() and "finished: step" not in out


def test_child_may_warm_up_and_keeps_its_sitecustomize(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("is_users = True")
    call = """subprocess.check_call(child("optimizer.step(); sys.modules['sitecustomize'].is_users")); loop()"""
    code, out = launch(tmp_path, call, groups=2, PYTHONPATH=str(tmp_path))
    assert code == EXIT_OK and "Unless this is a warm-up" in out, out


def test_learning_rate_finder_is_not_reported(tmp_path: Path) -> None:
    call = """
import lightning as L
class Model(L.LightningModule):
    lr = 0.1
    def __init__(self): super().__init__(); self.layer = torch.nn.Linear(1, 1)
    def training_step(self, x): return self.layer(x).square().sum()
    def configure_optimizers(self): return torch.optim.SGD(self.parameters(), self.lr)
model, data, fitter = Model(), torch.utils.data.DataLoader(torch.ones(8, 1)), L.Trainer(max_steps=2, logger=False)
L.pytorch.tuner.Tuner(fitter).lr_find(model, data, num_training=4, update_attr=False)
fitter.fit(model, data)
"""
    code, out = launch(tmp_path, call)
    assert code == EXIT_OK and "each group trains its own model" not in out, out
