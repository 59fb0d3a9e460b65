"""What a launch does for a script that it can't resume."""

from pathlib import Path

import pytest
from forked import outlast

from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED
from tests.system.programs.loops.test_launch import EPOCHS, launch, write

OWN_RESUME = """
import glob, json, time
out = sys.argv[1]
os.makedirs(out, exist_ok=True)
signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # which must not finish the run
saved = sorted(glob.glob(f"{out}/*.pt"))
weights = torch.load(saved[-1]) if saved else torch.zeros(1)
for epoch in range(int(weights), 6):
    weights += 1
    torch.save(weights, f"{out}/{epoch}.pt")
    if epoch:
        os.remove(f"{out}/{epoch - 1}.pt")
    with open("log.txt", "a") as log:
        print(epoch, file=log)
    fault(epoch == 0, "kill")
    assert epoch != 1
    if epoch == 3:
        os.kill(json.load(open("run/job.json"))["pid"], signal.SIGTERM)
        time.sleep(300)
"""
WITHOUT_A_LOOP = """
from outlast.launch.rank.unmodified import plain_loop
plain_loop.MAX_UNRESUMABLE_S = 1.0
def train():
    any(update(torch.randn(4, 4)) for _ in itertools.count())
"""


def test_a_script_resumes_by_itself_after_failures_and_on_another_host(tmp_path: Path) -> None:
    write(tmp_path, OWN_RESUME)
    out = tmp_path / "elsewhere" / "out"
    options = ("--own-resume", f"--checkpoint.store={tmp_path}/store", "--", str(out))
    code, output = launch(tmp_path, *options, program="../train.py")
    assert code == EXIT_STOPPED and "2 restarts" in output and "warning" not in output, output
    out.rename(tmp_path / "lost")
    code, output = launch(tmp_path, *options, host="second")
    assert code == EXIT_OK and "warning" not in output, output
    assert (tmp_path / "second" / "log.txt").read_text().split() == [*"012345"]
    done = outlast("download", "store", "results", cwd=tmp_path)
    assert done.returncode == EXIT_OK and [file.name for file in tmp_path.glob("results/**/*.pt")] == ["5.pt"], done
    assert "finished" in outlast("status", "store", cwd=tmp_path).stdout


def test_own_resume_leaves_a_run_with_checkpoints_alone(tmp_path: Path) -> None:
    write(tmp_path, EPOCHS.replace("(1, 4))", "(1, 4), number=signal.SIGTERM)"))
    store = f"--checkpoint.store={tmp_path}/store"
    assert launch(tmp_path, store)[0] == EXIT_STOPPED
    code, output = launch(tmp_path, store, "--own-resume", host="second")
    assert code == EXIT_REFUSED and "has checkpoints of outlast" in output, output


@pytest.mark.parametrize(
    "text",
    [
        "train()",
        "for x in loader:\n    update(x)\ntrain()",
        "import multiprocessing as mp\n(child := mp.get_context('fork').Process(target=train)).start()\nchild.join()",
    ],
    ids=range(3),
)
def test_a_long_training_without_checkpoints_is_rejected(tmp_path: Path, text: str) -> None:
    write(tmp_path, WITHOUT_A_LOOP + text)
    code, output = launch(tmp_path)
    assert code == EXIT_REFUSED and output.count("pass --own-resume") == 1, output


def test_single_steps_around_a_training_are_accepted_however_far_apart(tmp_path: Path) -> None:
    step = "import time\nupdate(torch.randn(4, 4))\ntime.sleep(1.1)\n"
    write(tmp_path, WITHOUT_A_LOOP + step + EPOCHS.replace("fault(", "(") + step)
    code, output = launch(tmp_path)
    assert code == EXIT_OK, output


def test_the_files_of_a_script_that_exits_with_0_are_stored_unless_the_store_has_a_run(tmp_path: Path) -> None:
    write(tmp_path, "update(torch.randn(4, 4))\nfinish(model)\nos.system('echo native > other')")
    code, output = launch(tmp_path, f"--checkpoint.store={tmp_path}/store")
    assert code == EXIT_REFUSED and "pass --own-resume" in output, output
    for name in ("result", "other"):
        assert (tmp_path / "store" / "outputs" / name).read_text() == (tmp_path / "host" / name).read_text(), output

    (tmp_path / "store" / "run_id").write_text("0123456789abcdef\n")
    write(tmp_path, "finish('another script')")
    assert launch(tmp_path, f"--checkpoint.store={tmp_path}/store", host="second")[0] == EXIT_REFUSED
    assert (tmp_path / "store" / "outputs" / "result").read_text() == (tmp_path / "host" / "result").read_text()
