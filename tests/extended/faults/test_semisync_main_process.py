"""A semi-synchronous leader that is killed and returns continues with the best score, wherever that was reached."""

from pathlib import Path

from forked import outlast

SCRIPT = """
import itertools, os, signal, time, torch, outlast
from pathlib import Path
torch.manual_seed(0)
model, group = torch.nn.Linear(4, 1), os.environ["OUTLAST_GROUP"]
optimizer, loader = torch.optim.SGD(model.parameters(), 0.01), torch.utils.data.DataLoader(torch.randn(64, 4), 4)
best, followed_steps = 9.0, itertools.count()

def wait_for(name):
    deadline = time.monotonic() + 60
    while not os.path.exists(name) and time.monotonic() < deadline:
        time.sleep(0.02)

if os.path.exists("killed"):
    wait_for("replaced")
with outlast.run("run", model, optimizer, data=loader, steps=100_000, microbatches=2, checkpoint_every=64) as run:
    if os.path.exists("killed"):
        Path("resumed").touch()
    for step in run:
        for batch in step:
            model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(0.02)
        if run.is_leader and not os.path.exists("first"):
            Path(f"first-{group}").touch()
            Path("first").touch()
        is_first = os.path.exists(f"first-{group}")
        if not run.is_leader:
            if is_first and os.path.exists("improved") and next(followed_steps) == 24:  # three rounds
                Path("followed").touch()
        elif not is_first:
            Path("replaced").touch()
            wait_for("resumed")  # so that the returning group's checkpoint lacks this score
            best = 1.0
            Path("improved").touch()
            if os.path.exists("followed"):  # the lead returns only if this group is lost too
                os.unlink("followed")
                os.kill(os.getpid(), signal.SIGKILL)
        elif os.path.exists("killed"):
            with open("scores", "a") as file:
                print(best, file=file)
            run.end()
        else:
            best = 5.0
            if os.path.exists("run/checkpoints/step-00000064"):
                Path("killed").touch()
                os.kill(os.getpid(), signal.SIGKILL)
"""


def test_a_returning_leader_has_the_best_score_of_its_substitute(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    semi_sync = "--fault_tolerance.semi_sync_method=diloco", "--fault_tolerance.sync_steps=8"
    done = outlast("launch", "train.py", "--run-dir=run", "--page=off", "--groups=2", *semi_sync, cwd=tmp_path)
    output = done.stdout + done.stderr
    assert done.returncode == 0 and output.count("; restarting") == 2, output
    assert set((tmp_path / "scores").read_text().split()) == {"1.0"}, output
