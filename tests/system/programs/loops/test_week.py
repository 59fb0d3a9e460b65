"""A researcher's week with one unchanged script and one store. Each launch is on a new disk."""

import json
import re
from pathlib import Path

import torch
from forked import outlast
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from outlast.errors import EXIT_FAILED, EXIT_OK, EXIT_REFUSED, EXIT_STOPPED

SCRIPT = """
import argparse, json, os, signal
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float, default=0.01)
parser.add_argument("--epochs", type=int, default=3)
parser.add_argument("--batch", type=int, default=8)
parser.add_argument("--noise", type=float, default=0.0)
args = parser.parse_args()
os.makedirs("out")
with open("out/args.json", "w") as file:
    json.dump(vars(args), file)

torch.manual_seed(0)
rows = torch.randn(32, 4)
order = torch.Generator()
loader = DataLoader(TensorDataset(rows, rows.sum(1, keepdim=True)), args.batch, shuffle=True, generator=order)
model = nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters(), args.lr)
step = 0
for epoch in range(args.epochs):
    order.manual_seed(epoch)
    for x, y in loader:
        loss = nn.functional.mse_loss(model(x), y + args.noise)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        step += 1
        print("weights", step, json.dumps(model.weight.tolist()))
        if str(step) == os.environ["STOP_AT"]:
            os.kill(os.getpid(), signal.SIGTERM)
    print("epoch", epoch, los.item())
torch.save(model.state_dict(), "out/model.pt")
"""


class PlainTraining:
    """The same training in plain PyTorch, in which the test makes each change by hand."""

    def __init__(self) -> None:
        torch.manual_seed(0)
        rows = torch.randn(32, 4)
        self.dataset = TensorDataset(rows, rows.sum(1, keepdim=True))
        self.model = nn.Linear(4, 1)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 0.01)
        self.step = 0

    def train(self, epoch: int, batch_size: int, batches: slice = slice(None)) -> dict[int, list[list[float]]]:
        """Train on some batches of an epoch, and return the weights after each step."""
        loader = DataLoader(self.dataset, batch_size, shuffle=True, generator=torch.Generator().manual_seed(epoch))
        weights = {}
        for x, y in [*loader][batches]:
            nn.functional.mse_loss(self.model(x), y).backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.step += 1
            weights[self.step] = self.model.weight.tolist()
        return weights


def printed_weights(output: str) -> dict[int, list[list[float]]]:
    return {int(step): json.loads(weights) for step, weights in re.findall(r"weights (\d+) (\[\[.*\]\])", output)}


def test_each_stage_of_a_week_has_the_weights_of_plain_pytorch(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    store = tmp_path / "store"
    plain = PlainTraining()

    def launch(day: str, arguments: str, allowed: str = "", stop_at: int = 0) -> tuple[int, str]:
        (tmp_path / day).mkdir()
        options = ["--page=off", f"--checkpoint.store={store}", "--checkpoint.interval=2"]
        options += ["--checkpoint.async_mode=disabled", *([f"--allow-change={allowed}"] if allowed else [])]
        words = ["launch", str(script), *options, "--", *arguments.split()]
        done = outlast(*words, cwd=tmp_path / day, STOP_AT=str(stop_at))
        return done.returncode, done.stdout + done.stderr

    script.write_text(SCRIPT)
    code, out = launch("typo", "--lr 0.01")
    assert code == EXIT_FAILED and "NameError" in out and printed_weights(out) == plain.train(0, 8), out

    script.write_text(SCRIPT.replace("los.item", "loss.item"))
    code, out = launch("fixed", "--lr 0.01", stop_at=6)
    assert code == EXIT_STOPPED and printed_weights(out).items() >= plain.train(1, 8, slice(2)).items(), out

    code, out = launch("lower rate", "--lr 0.005", allowed="lr")
    plain.optimizer.param_groups[0]["lr"] = 0.005
    assert code == EXIT_OK and printed_weights(out) == plain.train(1, 8, slice(2, None)) | plain.train(2, 8), out

    code, out = launch("more epochs", "--lr 0.005 --epochs 5", allowed="epochs", stop_at=18)
    assert code == EXIT_STOPPED and printed_weights(out) == plain.train(3, 8) | plain.train(4, 8, slice(2)), out

    arguments = "--lr 0.005 --epochs 5 --batch 4"
    code, out = launch("half the batch", arguments, allowed="batch")
    assert "not bitwise" not in out, out
    assert code == EXIT_OK and "warning" not in out and printed_weights(out) == plain.train(4, 4), out

    code, out = launch("sweep", f"{arguments} --noise 0.1")
    assert code == EXIT_REFUSED and "--noise = (not set), this run has 0.1" in out, out
    code, out = launch("sweep with the flag", f"{arguments} --noise 0.1", allowed="noise")
    assert code == EXIT_REFUSED and "no further step is made" in out, out

    code, out = launch("the last command, edited", arguments.replace("4", "2"), allowed="batch")
    assert code == EXIT_REFUSED and "no further step is made" in out, out

    assert outlast("download", str(store), "result", cwd=tmp_path).returncode == EXIT_OK
    [model_file] = (tmp_path / "result").rglob("model.pt")
    torch.testing.assert_close(torch.load(model_file), plain.model.state_dict(), rtol=0, atol=0)
    stored_arguments = json.loads(model_file.with_name("args.json").read_text())
    assert stored_arguments == {"lr": 0.005, "epochs": 5, "batch": 4, "noise": 0.0}
    assert outlast("audit", str(store), cwd=tmp_path).returncode == EXIT_OK
