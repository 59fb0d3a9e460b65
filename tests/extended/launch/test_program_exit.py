"""A launched program ends as it does under `python`. The interpreters are real, since `forked` skips finalization."""

import gzip
import subprocess
import sys
from pathlib import Path

import pytest
from cases import in_full

from outlast.errors import EXIT_FAILED, EXIT_OK, EXIT_REFUSED, EXIT_STOPPED

PRELUDE = """
import atexit, ctypes, gzip, os, signal, sys, threading, time, torch

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

def note(text):
    with open("notes", "a") as file:
        print(text, file=file)

def save_later():
    threading.main_thread().join()
    torch.save(model, "model.pt")  # looks the class up in __main__
    note("thread")

torch.manual_seed(0)
model, unclosed = Model(4, 1), open("unclosed", "a")
unclosed.write("x")
atexit.register(note, "atexit")
"""
LOOP = """
import outlast
def train(on_step=lambda: None):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    loader = torch.utils.data.DataLoader(torch.randn(16, 4), num_workers=1, persistent_workers=True)
    with outlast.run("run", model, optimizer, data=loader, steps=4, microbatches=2) as run:
        for step in run:
            for x in step:
                model(x)["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()
            on_step()
"""
LAUNCH = ("-m", "outlast.cli", "launch", "train.py", "--run-dir=run", "--page=off", "--groups=1")


def run(directory: Path, body: str, *words: str) -> tuple[int, str, list[str]]:
    """Run `python WORDS…` next to a script, and return the exit code, the output and the script's notes."""
    (directory / "train.py").write_text(PRELUDE + body)
    (directory / "notes").touch()
    done = subprocess.run([sys.executable, *words], cwd=directory, capture_output=True, text=True, timeout=400)
    return done.returncode, done.stdout + done.stderr, (directory / "notes").read_text().split()


@pytest.mark.parametrize("words", [("train.py",), *in_full(LAUNCH, ("-m", "outlast.script", "-m", "train"))])
def test_threads_handlers_and_destructors_run(tmp_path: Path, words: tuple[str, ...]) -> None:
    body = """
train()
threading.Thread(target=save_later).start()
compressed = gzip.open("log.gz", "wt")
compressed.write("complete")
ctypes.CDLL(None).printf(b"from C")
"""
    code, out, notes = run(tmp_path, LOOP + body, *words)
    assert (code, notes) == (EXIT_OK, ["thread", "atexit"]) and "from C" in out and "shutdown" not in out, out
    assert (tmp_path / "unclosed").read_text() == "x"
    assert gzip.decompress((tmp_path / "log.gz").read_bytes()) == b"complete"


@pytest.mark.parametrize("when", ["train(stop)", *in_full("train(); stop(); time.sleep(1000)")])
def test_stop_signal_gets_the_same_shutdown(tmp_path: Path, when: str) -> None:
    body = """
import json
def stop():
    os.kill(json.load(open("run/job.json"))["pid"], signal.SIGTERM)
    signal.raise_signal(signal.SIGTERM)
atexit.register(stop)  # schedulers repeat their signals
threading.Thread(target=save_later).start()
"""
    code, out, notes = run(tmp_path, LOOP + body + when, *LAUNCH)
    assert (code, notes) == (EXIT_STOPPED, ["thread", "atexit"]), out


def test_endless_thread_of_a_failed_program_is_named_and_abandoned(tmp_path: Path) -> None:
    body = """
sys.excepthook = lambda *_: note("hook")
threading.Thread(target=threading.Event().wait, name="uploader").start()
raise OSError("no data")
"""
    code, out, notes = run(tmp_path, body, *LAUNCH)
    assert (code, notes) == (EXIT_FAILED, ["hook"]) and "exit code 1; OSError: no data" in out, out
    assert "waiting for its threads: uploader" in out and (tmp_path / "unclosed").read_text() == "x"


def test_rejected_program_completes_a_slow_teardown(tmp_path: Path) -> None:
    """On a busy host, freeing torch's modules alone takes longer than a restart may wait."""
    body = """
from outlast.errors import UserError
from outlast.utils.processes.shutdown import AFTER_FAILURE_S
class Slow:
    def __del__(self, sleep=time.sleep, write=os.write, seconds=AFTER_FAILURE_S + 1):
        sleep(seconds)
        write(1, b"destroyed\\n")
sys.slow = Slow()
raise UserError("a setting has changed")
"""
    code, out, _ = run(tmp_path, body, *LAUNCH)
    assert code == EXIT_REFUSED and "destroyed" in out and "shutdown" not in out, out


def test_crash_in_a_destructor_does_not_restart_a_finished_program(tmp_path: Path) -> None:
    body = "train()\nsys.crashing = type('Crashing', (), {'__del__': staticmethod(os.abort)})()"
    code, out, notes = run(tmp_path, LOOP + body, *LAUNCH)
    assert (code, notes) == (EXIT_OK, ["atexit"]) and "its shutdown crashed" in out, out


def test_one_group_saves_although_the_first_dies_in_its_thread(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTLAST_PRELOAD", "transformers.trainer")
    body = """
from transformers import Trainer, TrainingArguments
def die_once():
    threading.main_thread().join()
    if not os.path.exists("died"):
        os.mkdir("died")
        os.kill(os.getpid(), signal.SIGKILL)
    save_later()
args = TrainingArguments("out", max_steps=2, use_cpu=True, report_to="none", save_strategy="no")
try:
    Trainer(model, args, train_dataset=[{"x": x} for x in torch.randn(16, 4)]).train()
finally:
    threading.Thread(target=die_once).start()
"""
    code, out, notes = run(tmp_path, body, *LAUNCH, "--groups=2", "--fault_tolerance.min_replica_size=2")
    assert (code, notes) == (EXIT_OK, ["thread", "atexit"]), out
    assert (tmp_path / "unclosed").read_text() == "xx"  # what the restarted group writes before training doesn't count
