"""A training that an exception ends is finished if the script catches that and succeeds, and has failed otherwise."""

from pathlib import Path
from textwrap import indent

import pytest
from own_loops.forks import KILLED, Outcome, Script

from outlast.core.run_dir.checkpoint_files import checkpoint_steps, done_marker, held_dir
from outlast.errors import EXIT_FAILED, EXIT_OK
from tests.system.programs.loops.test_resume import SETUP

IS_FAULTY = 'os.path.exists("../faulty")'


def early_stop(ending: str = "raise Stop(epoch)", after: str = "") -> str:
    """Return a script that leaves its loops after step 12, and then changes its weights."""
    return f"""{SETUP}
class Stop(Exception):
    def __init__(self, epoch):
        super().__init__(f"stopped in epoch {{epoch}}")
        self.epoch = epoch

def fit():
    for epoch in range(5):
        for x in loader:
            update(x)
        if epoch == 1:
{indent(ending, " " * 12)}
try:
    fit()
except BaseException as e:
    caught = [type(e).__name__, str(e), vars(e)]
model[0].weight.data /= 2
{after}
finish(model, caught)
"""


def run_faulty(script: Script, interval: int) -> Outcome:
    marker = script.file.with_name("faulty")
    marker.touch()
    outcome = script.run(interval)
    marker.unlink()
    return outcome


@pytest.mark.parametrize(
    "ending", ["raise Stop(epoch)", "raise KeyboardInterrupt", "raise RuntimeError('enough')", "next(iter([]))"]
)
def test_a_caught_exception_finishes_the_run_and_is_raised_again(tmp_path: Path, ending: str) -> None:
    script = Script(tmp_path, early_stop(ending))
    assert script.run(5).result == script.expected
    assert (done_marker(script.run_dir) or {})["step"] == 12 == checkpoint_steps(script.run_dir)[0]
    outcome = script.run(5, fault_after=1)  # which would kill a process that trains
    assert (outcome.code, outcome.result) == (EXIT_OK, script.expected), outcome.output


@pytest.mark.parametrize("interval", [4, 5])  # with 4, the last step has a checkpoint from inside the loop
@pytest.mark.parametrize(
    ("fault", "code"), [("1 / 0", EXIT_FAILED), ("sys.exit(7)", 7), (f"os._exit({KILLED})", KILLED)]
)
def test_a_script_that_fails_after_catching_resumes_inside_its_loops(
    tmp_path: Path, fault: str, code: int, interval: int
) -> None:
    text = early_stop(f"if {IS_FAULTY}:\n    raise Stop(epoch)", f"if {IS_FAULTY}:\n    {fault}")
    script = Script(tmp_path, text.replace("try:", "caught = None\ntry:"))
    assert run_faulty(script, interval).code == code and not done_marker(script.run_dir)
    outcome = script.run(interval)
    assert outcome.result == script.expected and "warning" not in outcome.output, outcome.output
    assert not held_dir(script.run_dir).exists()


@pytest.mark.parametrize(
    "failure",
    [
        "open('missing')",
        "raise torch.OutOfMemoryError from MemoryError()",
        "torch.empty(1 << 60)",
        "next(iter(DataLoader([0], num_workers=1, multiprocessing_context='fork', collate_fn=lambda batch: 1 / 0)))",
        "os.kill(os.getpid(), signal.SIGTERM)",
        "signal.signal(signal.SIGTERM, lambda *_: 1 / 0), signal.raise_signal(signal.SIGTERM)",
        "try:\n    open('missing')\nexcept OSError:\n    raise Stop(epoch)",
    ],
    ids=range(7),
)
def test_a_failure_or_a_stop_finishes_nothing_even_if_it_is_caught(tmp_path: Path, failure: str) -> None:
    script = Script(tmp_path, early_stop(f"if {IS_FAULTY}:\n{indent(failure, '    ')}\nraise Stop(epoch)"))
    run_faulty(script, 5)
    assert not done_marker(script.run_dir) and checkpoint_steps(script.run_dir)[0] == 10


def test_a_run_whose_epochs_end_with_break_stays_finished_after_its_exception(tmp_path: Path) -> None:
    """A finished run returns to its last `break`, in case it has been made longer, and comes to the exception again."""
    loop = "for i, x in enumerate(loader):\n            update(x)\n            if i == 3:\n                break"
    script = Script(tmp_path, early_stop().replace("for x in loader:\n            update(x)", loop))
    assert script.run(5).result == script.expected
    outcome = script.run(5, fault_after=1)
    assert (outcome.code, outcome.result) == (EXIT_OK, script.expected), outcome.output
