"""Hosts that share only a store agree on which run it is, how far it has come, and who finishes it."""

import os
import shutil
import signal
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from runs import Shell, eventually

from outlast.core.events import event_files, read_events

pytestmark = pytest.mark.timing

SCRIPT = """
import os, pathlib, time, torch, outlast

torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW(model.parameters())
with outlast.run("alone", model, optimizer, steps=1000, microbatches=2, checkpoint_every=10) as run:
    for step in run:
        for microbatch in step:
            time.sleep(0.1 * os.path.exists("../slow"))
            microbatch.backward(model(torch.randn(4, 8)).square().mean(), 1)
        optimizer.step()
        optimizer.zero_grad()
        if run.is_leader:
            pathlib.Path("latest.txt").write_text(f"step {int(step):4}")
        if not os.path.exists("../slow") and step % 50 == 0:
            run.end()
if run.is_leader:
    print("saving the model")
    while os.path.exists("hang"):
        time.sleep(0.1)
    pathlib.Path("model.txt").write_text(str(model.weight.tolist()))
"""


class Host:
    def __init__(self, root: Path, name: str, options: str = "") -> None:
        self.disk = root / name
        self.disk.mkdir(exist_ok=True)
        flags = f"--groups 1 --with-others --checkpoint.store {root / 'store'} --fault_tolerance.interface=lo"
        self.shell = Shell(
            root / f"{name}.out", f"outlast launch ../train.py {flags} {options}", self.disk, {"OUTLAST_TOKEN": "t"}
        )

    def events(self, kind, **fields):
        found = (e for log in self.disk.glob("runs/*/events") for e in read_events(log.parent))
        return [e for e in found if e["kind"] == kind and fields.items() <= e.items()]

    def await_event(self, kind, **fields):
        return eventually(lambda: self.events(kind, **fields), f"a {kind} event in {self.disk}", 120)

    def signal(self, number):
        launcher = psutil.Process(self.shell.pid)
        for process in [launcher, *launcher.children(recursive=True)]:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)


@pytest.fixture
def first(tmp_path):
    """A host that trains slowly, and has stored a checkpoint."""
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "slow").touch()
    host = Host(tmp_path, "a")
    host.await_event("checkpoint", action="store")
    yield host
    with suppress(psutil.NoSuchProcess):
        host.signal(signal.SIGCONT)


def stored(root: Path) -> dict[str, bytes]:
    files = [*(root / "store").glob("outputs/*.txt"), *(root / "store").glob("checkpoints/*/manifest.json")]
    return {str(file): file.read_bytes() for file in files}


def test_a_new_host_heals_without_a_download_and_finishes_if_the_leader_is_lost_after_the_loop(tmp_path, first):
    second = Host(tmp_path, "b")
    second.await_event("commit")
    assert second.events("heal") and not second.events("checkpoint", action="fetch")
    (first.disk / "hang").touch()
    (tmp_path / "slow").unlink()
    eventually(lambda: "saving the model" in first.shell.output(), "the leader is past the loop", 120)
    assert "saving the model" not in second.shell.output()
    first.signal(signal.SIGKILL)
    assert second.shell.end() == 0 and "in place of the leader" in second.shell.output(), second.shell.output()
    assert (tmp_path / "store/outputs/model.txt").read_text() == (second.disk / "model.txt").read_text()
    assert [*(tmp_path / "store/outputs/_finished").iterdir()]

    (tmp_path / "store/outputs/model.txt").write_text("the first host's")
    results, late = stored(tmp_path), Host(tmp_path, "b")
    assert late.shell.end() == 0 and "saving the model" in late.shell.output(), late.shell.output()
    assert stored(tmp_path) == results

    # A late host may still have an earlier version of the script, so going back to one takes another edit.
    versions = [(SCRIPT.replace("model.weight.tolist()", "0"), True), (SCRIPT, False), (f"{SCRIPT}# again\n", True)]
    for script, replaces in versions:
        (tmp_path / "train.py").write_text(script)
        edited = Host(tmp_path, "b", "--allow-change code")
        assert edited.shell.end() == 0, edited.shell.output()
        is_stored = (tmp_path / "store/outputs/model.txt").read_text() == (edited.disk / "model.txt").read_text()
        assert is_stored == replaces
        assert ("add a comment to it" in edited.shell.output()) != replaces


def test_a_host_that_wakes_after_the_end_neither_trains_nor_changes_the_results(tmp_path, first):
    first.signal(signal.SIGSTOP)
    step, second = first.events("commit")[-1]["step"], Host(tmp_path, "b")
    eventually(lambda: any(e["step"] > step + 10 for e in second.events("commit")), "the second host is ahead", 120)
    (tmp_path / "slow").unlink()
    assert second.shell.end() == 0, second.shell.output()
    results = stored(tmp_path)
    first.signal(signal.SIGCONT)
    assert first.shell.end() == 0 and "saving the model" not in first.shell.output(), first.shell.output()
    assert first.events("commit")[-1]["step"] <= step + 2
    assert results.items() <= stored(tmp_path).items()


def test_a_host_of_an_earlier_run_is_rejected_whether_it_wakes_or_starts(tmp_path, first):
    first.signal(signal.SIGSTOP)
    shutil.rmtree(tmp_path / "store")
    shutil.copytree(first.disk / "runs", tmp_path / "copy/runs", ignore=shutil.ignore_patterns("*.sock", "users"))
    early = Host(tmp_path, "copy")
    assert early.shell.end() == 2 and "has been emptied" in early.shell.output(), early.shell.output()

    today = Host(tmp_path, "b")
    today.await_event("commit")
    first.signal(signal.SIGCONT)
    assert first.shell.end() == 2 and "now holds the run" in first.shell.output(), first.shell.output()
    late = Host(tmp_path, "a")
    assert late.shell.end() == 2 and "belongs to another run" in late.shell.output(), late.shell.output()

    (tmp_path / "slow").unlink()
    assert today.shell.end() == 0 and not today.events("heal"), today.shell.output()
    own = {file.stem for file in today.disk.glob("runs/*/events/*.jsonl")}
    others = {file.stem.rpartition(".")[0] for file in event_files(tmp_path / "store")} ^ own
    assert [name.partition(".")[0] for name in others] == ["launch"] * 3, "each rejected launch stores only its end"
    assert os.listdir(tmp_path / "store/outputs/_finished")
