"""What a launched script writes reaches the store, and `outlast download` fetches it."""

import csv
import json
import shutil
import signal
from pathlib import Path

import pytest
import torch
from forked import outlast
from holds import Hold, hold_env
from runs import Shell
from safetensors.torch import load_file

LOOP = """
import os, pathlib, subprocess, sys, tempfile, time, numpy, torch, outlast
from safetensors.torch import save_file

outside = sys.argv[1]
os.makedirs("data", exist_ok=True)
numpy.save("data/prepared.npy", numpy.zeros(3))
numpy.memmap("tokens.bin")  # opened for writing, but only read
os.makedirs(outside, exist_ok=True)
if not os.path.exists(f"{outside}/steps.csv"):
    open(f"{outside}/steps.csv", "w").write("step\\n")
time.sleep(0.1)
torch.manual_seed(0)
model = torch.nn.Linear(4, 3)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with outlast.run("run", model, optimizer, steps=12, microbatches=2, checkpoint_every=4) as run:
    for step in run:
        for microbatch in step:
            model(torch.randn(2, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if run.is_leader:
            with open(f"{outside}/steps.csv", "a") as file:
                print(int(step), file=file)
            print("made step", int(step))
            torch.save(model.state_dict(), f"step-{int(step)}.pt")
            pathlib.Path(f"step-{int(step) - 1}.pt").unlink(missing_ok=True)
        if int(step) == int(os.environ.get("STOP", 0)):
            os.kill(int(open(".launcher").read()), 15)
            time.sleep(1)
if run.is_leader:
    save_file(model.state_dict(), "model.safetensors")
    subprocess.run(f"echo converted > {outside}/model.gguf; echo edited > notes.txt", shell=True)
    os.makedirs(os.environ["HF_HOME"], exist_ok=True)
    os.close(os.open(os.environ["HF_HOME"] + "/token", os.O_WRONLY | os.O_CREAT, 0o600))
    tempfile.tempdir = os.path.abspath("..")
    open(tempfile.mkdtemp() + "/scratch", "w").close()
"""
ATOMIC_PICKLE = """
import os, pickle, tempfile, torch

torch.manual_seed(0)
model = torch.nn.Linear(200, 200)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for x in torch.utils.data.DataLoader(torch.randn(8, 200), batch_size=2):
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    with tempfile.NamedTemporaryFile(dir=".", delete=False) as file:
        pickle.dump(model.weight.detach().numpy(), file)
    os.replace(file.name, "model.pkl")
"""
EXPORTING_CALLBACK = """
import torch, transformers

class Line(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

class Export(transformers.TrainerCallback):
    def on_save(self, args, state, control, model, **_):
        torch.save(model.weight.half(), f"out/checkpoint-{state.global_step}/exported.pt")

args = transformers.TrainingArguments("out", max_steps=6, save_steps=2, save_total_limit=2, use_cpu=True)
transformers.Trainer(Line(4, 1), args, train_dataset=[{"x": torch.ones(4)}] * 16, callbacks=[Export()]).train()
"""
LIGHTNING = """
import lightning as L, torch

class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch):
        self.log("loss", loss := self.layer(batch).square().mean())
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

torch.manual_seed(0)
checkpoints = L.pytorch.callbacks.ModelCheckpoint(save_top_k=-1)
L.Trainer(max_epochs=2, logger=L.pytorch.loggers.CSVLogger("."), log_every_n_steps=1, callbacks=[checkpoints]).fit(
    Model(), torch.utils.data.DataLoader(torch.randn(8, 4), batch_size=2)
)
"""


def launch(host: Path, script: str, args: str = "", groups: int = 1, **env: str) -> Shell:
    """Start a script in a directory that also has a user's other files."""
    host.mkdir(exist_ok=True)
    for name, text in {"train.py": script, ".env": "secret", "tokens.bin": "1234", "notes.txt": ""}.items():
        (host / name).write_text(text)
    flags = f"--groups {groups} --page off --checkpoint.store {host.parent}/store"
    line = f"outlast launch train.py {flags} -- {args}"
    process = Shell(host.with_suffix(".out"), line, host, {"HF_HOME": str(host / "hub"), **env})
    (host / ".launcher").write_text(str(process.pid))
    return process


def download(directory: Path, name: str, *flags: str, code: int = 0) -> set[str]:
    done = outlast("download", directory / "store", directory / name, *flags)
    assert done.returncode == code, done.stderr
    return {str(path.relative_to(directory / name)) for path in (directory / name).rglob("*") if path.is_file()}


@pytest.mark.timing  # the launcher must pass the stop on during the script's sleep of 1 s
def test_exactly_the_runs_files_outlive_two_hosts(tmp_path: Path) -> None:
    outside, script = tmp_path / "outside", LOOP
    first, log = launch(tmp_path / "a", script, str(outside), STOP="6"), f"_root{outside}/steps.csv"
    assert first.end() == 128 + signal.SIGTERM, first.output()
    assert download(tmp_path, "early", code=1) == {"_logs/g0.log", log, "step-6.pt"}
    for directory in (tmp_path / "a", outside):
        shutil.rmtree(directory)

    second = launch(tmp_path / "b", script, str(outside), groups=2)
    assert second.end() == 0 and "warning" not in second.output(), second.output()
    assert "not copied (readable only by their owner): hub/token\n" in second.output()
    names = {"_logs/g0.log", "_logs/g1.log", log, f"_root{outside}/model.gguf", "step-12.pt", "model.safetensors"}
    assert download(tmp_path, "result") == {*names, "notes.txt"}
    assert (tmp_path / "result" / log).read_text().split() == ["step", *map(str, range(1, 13))]
    assert "made step 1\n" in (tmp_path / "result/_logs/g0.log").read_text()
    assert download(tmp_path, "weights", "--weights") == {"model.safetensors"}
    found, expected = (load_file(tmp_path / name / "model.safetensors") for name in ("weights", "b"))
    torch.testing.assert_close(found, expected, rtol=0, atol=0)

    third = launch(tmp_path / "c", script, f"{outside} --smoothing unstored", groups=2)
    assert third.end() == 2 and "--allow-change smoothing" in third.output()
    stored = [path for path in (tmp_path / "store").rglob("*") if path.is_file()]
    assert not [path for path in stored if b"unstored" in path.read_bytes()]


def test_a_failed_last_copy_is_no_success(tmp_path: Path) -> None:
    (tmp_path / "store").mkdir()
    (tmp_path / "store/outputs").write_text("not a directory")
    process = launch(tmp_path / "a", LOOP, str(tmp_path / "outside"))
    assert process.end() == 1 and "the outputs can't all be copied" in process.output(), process.output()
    (tmp_path / "store/outputs").unlink()
    assert "repeat the command on this disk" in process.output()
    again = launch(tmp_path / "a", LOOP, str(tmp_path / "outside"))
    assert again.end() == 0 and "made step 12" not in again.output(), again.output()
    assert {"step-12.pt", "model.safetensors"} < download(tmp_path, "result")


def test_a_lightning_scripts_only_model_is_its_last_checkpoint(tmp_path: Path) -> None:
    process = launch(tmp_path / "a", LIGHTNING)
    assert process.end() == 0 and "not copied" not in process.output(), process.output()
    names = {Path(name).name for name in download(tmp_path, "result")}
    assert names == {"g0.log", "metrics.csv", "epoch=1-step=8.ckpt"}
    with (tmp_path / "result/lightning_logs/version_0/metrics.csv").open() as file:
        assert [int(row["step"]) for row in csv.DictReader(file)] == [*range(8)]


HANDED_OVER = """
import json, os, pathlib, sys, time, torch, outlast
from outlast.launch.outputs.index import OutputIndex

host, store = pathlib.Path.cwd().name, pathlib.Path("../store")
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
log, history = open("train.log", "a"), pathlib.Path("history.json")

def await_store():
    while True:
        stored = OutputIndex.read(str(store)).stored(history.name)
        if stored and stored.mtime_ns == history.stat().st_mtime_ns:
            if (store / "outputs/train.log").read_text() == pathlib.Path("train.log").read_text():
                return
        time.sleep(0.1)

with outlast.run("run", model, optimizer, steps=12, microbatches=2, checkpoint_every=4) as run:
    for step in run:
        if str(int(step)) in sys.argv and run.is_leader and not (killed := pathlib.Path(f"../{int(step)}")).exists():
            await_store()
            while not (store / "checkpoints/step-00000004/manifest.json").exists():
                time.sleep(0.1)
            killed.touch()
            os.kill(os.getpid(), 9)
        for microbatch in step:
            model(torch.randn(2, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if run.is_leader:
            if step % 3 == 0:
                torch.save(model.state_dict(), f"best-{int(step)}.pt")
                if step > 3:
                    torch.load(f"best-{step - 3}.pt")
                    os.remove(f"best-{step - 3}.pt")
            print(int(step), host, file=log, flush=True)
            history.write_text(json.dumps([*(json.loads(history.read_text()) if step > 1 else []), int(step)]))
            if step % 4 == 0 and step < 12:
                await_store()
"""


@pytest.mark.parametrize(
    ("killed_in", "steps"),
    [("5 9", [*range(1, 13)]), ("7", [*range(1, 7), *range(5, 13)])],
    ids=["a host leads again", "the last report names a model"],
)
def test_a_pools_leaders_continue_each_others_files(tmp_path: Path, killed_in: str, steps: list[int]) -> None:
    flags = f"--checkpoint.store {tmp_path}/store --with-others --fault_tolerance.interface=lo"
    env = {"OUTLAST_TOKEN": "0123456789abcdef", **hold_env(Hold(0, groups=2), Hold(6, groups=2))}
    hosts = []
    for name in "ab":
        (tmp_path / name).mkdir()
        (tmp_path / name / "train.py").write_text(HANDED_OVER)
        line = f"outlast launch train.py --groups 1 --page off {flags} -- {killed_in}"
        hosts.append(Shell(tmp_path / f"{name}.out", line, tmp_path / name, env))
    for host in hosts:
        assert host.end() == 0 and "warning" not in host.output(), host.output()
    names = {name for name in download(tmp_path, "result") if not name.startswith(("_logs/", "_root/"))}
    assert names == {"train.log", "history.json", "best-12.pt"}
    lines = [line.split() for line in (tmp_path / "result/train.log").read_text().splitlines()]
    assert [int(step) for step, _ in lines] == json.loads((tmp_path / "result/history.json").read_text()) == steps
    assert killed_in == "7" or lines[0][1] == lines[-1][1] != lines[5][1]


def test_a_model_that_is_renamed_from_a_temporary_file_is_stored(tmp_path: Path) -> None:
    process = launch(tmp_path / "a", ATOMIC_PICKLE)
    assert process.end() == 0 and "not copied" not in process.output(), process.output()
    assert download(tmp_path, "result") == {"_logs/g0.log", "model.pkl"}
    assert (tmp_path / "result/model.pkl").read_bytes() == (tmp_path / "a/model.pkl").read_bytes()


def test_a_callbacks_files_in_the_trainers_checkpoints_are_stored(tmp_path: Path) -> None:
    process = launch(tmp_path / "a", EXPORTING_CALLBACK)
    assert process.end() == 0, process.output()
    names = download(tmp_path, "result")
    assert {name for name in names if "checkpoint-6" not in name} == {"_logs/g0.log", "out/checkpoint-4/exported.pt"}
    assert "out/checkpoint-6/exported.pt" in names
