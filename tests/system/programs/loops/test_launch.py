"""`outlast launch` with scripts that have their own loops."""

import subprocess
import sys
from pathlib import Path

import pytest
from forked import outlast
from own_loops.forks import PRELUDE

from outlast.core.events import read_events
from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED

SETUP = """
model, loader = network(), DataLoader(Noisy(24), 4, shuffle=True)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)

def update(x):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()

def fault(is_due, name="fault", number=signal.SIGKILL):
    '''Send this process a signal, once in a test.'''
    marker = f"{os.environ.get('FAULTS')}/{name}"
    if is_due and "FAULTS" in os.environ and os.environ.get("RANK", "0") == "0" and not os.path.exists(marker):
        os.mknod(marker)  # a restart would undo a file that the script is seen to write
        os.kill(os.getpid(), number)
"""
EPOCHS = """
for epoch in range(3):
    for i, x in enumerate(loader):
        update(x)
        fault((epoch, i) == (1, 4))
finish(model)
"""
OPTIONS = ("--page=off", "--checkpoint.interval=4", "--checkpoint.async_mode=disabled")


def write(directory: Path, text: str) -> None:
    (directory / "train.py").write_text(PRELUDE + SETUP + text)


def launch(directory: Path, *args: str, host: str = "host", program: str = "../train.py") -> tuple[int, str]:
    """Launch a directory's script in its subdirectory `host`, and return the exit code and the output."""
    (directory / host).mkdir(exist_ok=True)
    words = ("launch", *program.split(), "--run-dir=run", *OPTIONS, *args)
    done = outlast(*words, cwd=directory / host, FAULTS=str(directory))
    return done.returncode, done.stdout + done.stderr


def plain_result(directory: Path, *command: str) -> str:
    """Return what the script passes to `finish` without outlast."""
    (directory / "plain").mkdir()
    # Gloo's threads may abort a rank as it exits, after it has written the result.
    subprocess.run([sys.executable, *command, "../train.py"], cwd=directory / "plain", check=not command, timeout=300)
    return (directory / "plain" / "result").read_text()


@pytest.mark.essential
def test_a_launch_finds_the_loops_and_a_kill_changes_no_bit(tmp_path: Path) -> None:
    """The script refuses an existing output directory."""
    refusal = """
assert not os.path.exists("out"), "the output directory exists"
os.makedirs("out")
open("out/settings.json", "w").close()
"""
    write(tmp_path, refusal + EPOCHS)
    code, out = launch(tmp_path)
    assert code == EXIT_OK and out.count("the script trains in `for i, x in enumerate(loader)`") == 1, out
    assert "1 restart;" in out and "warning" not in out, out
    assert "verified the resume" in out and "step 18/18" in out, out
    assert (tmp_path / "host" / "result").read_text() == plain_result(tmp_path)
    assert [event["code"] for event in read_events(tmp_path / "host" / "run") if event["kind"] == "died"] == [-9, 0]


def test_several_groups_are_rejected(tmp_path: Path) -> None:
    write(tmp_path, EPOCHS.replace("fault(", "(").replace("range(3)", "range(10**6)"))
    code, out = launch(tmp_path, "--groups=2")
    assert code == EXIT_REFUSED and "only one group can run that, not 2: omit --groups, or port its loop" in out, out


STOPPED_WITH_A_LOG = """
from torch.utils.tensorboard import SummaryWriter
log, writer = open("log", "a", buffering=1), SummaryWriter("board")
for epoch in range(3):
    for i, x in enumerate(loader):
        update(x * float(os.environ.get("FACTOR", 1)))
        print(epoch, i, file=log), writer.add_scalar("i", i, 6 * epoch + i)
        fault((epoch, i) == (1, 1), number=signal.SIGTERM)
finish(model)
"""


def test_a_resume_after_a_stop_is_checked_on_a_new_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path, STOPPED_WITH_A_LOG)
    store = f"--checkpoint.store={tmp_path}/store"
    code, out = launch(tmp_path, store)
    assert code == EXIT_STOPPED and (tmp_path / "host" / "log").read_text().endswith("1 1\n"), out

    monkeypatch.setenv("FACTOR", "2")
    code, out = launch(tmp_path, store, host="changed")
    assert code == EXIT_REFUSED and out.count("reading the data again") == 1 and "0 restarts" in out, out

    monkeypatch.delenv("FACTOR")
    code, out = launch(tmp_path, store, host="second")
    assert code == EXIT_OK and "resumes: verified, bitwise as without faults" in out and "warning" not in out, out
    assert (tmp_path / "second" / "result").read_text() == plain_result(tmp_path)
    assert (tmp_path / "second" / "log").read_text() == (tmp_path / "plain" / "log").read_text()
    assert "verified, bitwise as without faults" in outlast("status", "store", cwd=tmp_path).stdout


def test_a_script_with_a_database_makes_no_step_after_its_stop(tmp_path: Path) -> None:
    text = """
import sqlite3
database = sqlite3.connect("log.db", autocommit=True)
database.execute("create table if not exists steps (step integer primary key)")
for step, x in enumerate(loader):
    update(x)
    database.execute("insert into steps values (?)", [step])
    fault(step == 1, number=signal.SIGTERM)
finish(model, database.execute("select * from steps").fetchall())
"""
    write(tmp_path, text)
    assert launch(tmp_path)[0] == EXIT_STOPPED
    code, out = launch(tmp_path)
    assert code == EXIT_OK and "resumes: continued, but not verified, since step 3" in out, out
    assert (tmp_path / "host" / "result").read_text() == plain_result(tmp_path)
