"""What a resume of a script with its own loops restores, tolerates and rejects."""

from dataclasses import replace
from pathlib import Path
from textwrap import indent

import pytest
from own_loops.forks import KILLED, Script

from outlast.core.checkpoint.state_dict import StoredState, newest
from outlast.core.events import read_events
from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED
from outlast.programs.loops import training
from outlast.programs.loops.first_start import describe_start
from outlast.programs.loops.state import Position
from outlast.utils.patching import replaced

SETUP = """
model, loader = network(), DataLoader(Noisy(24), 4, shuffle=True)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)

def update(x, factor=1.0):
    optimizer.zero_grad()
    (factor * model(x).square().mean()).backward()
    optimizer.step()
    stepped()
"""
EPOCHS = f"""{SETUP}
for epoch in range(3):
    for x in loader:
        update(x)
finish(model)
"""


def killed(directory: Path, text: str, interval: int = 8) -> Script:
    """Return a script whose process was killed in its eleventh step."""
    script = Script(directory, text)
    outcome = script.run(interval, fault_after=11)
    assert outcome.code == KILLED, outcome.output
    return script


def test_a_resume_is_verified_although_the_loops_have_moved(tmp_path: Path) -> None:
    script = killed(tmp_path, EPOCHS)
    script.edit("\nfor unrelated in range(2):\n    pass\n" + EPOCHS)
    outcome = script.run(8)
    assert outcome.result == script.expected and "verified the resume: the steps up to 10" in outcome.output


def test_an_unfinished_run_can_be_made_longer(tmp_path: Path) -> None:
    longer = EPOCHS.replace("range(3)", "range(4)")
    script = killed(tmp_path, EPOCHS)
    script.edit(longer)
    (tmp_path / "longer").mkdir()
    assert script.run(8).result == Script(tmp_path / "longer", longer).expected


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("for x in loader", "for x in [*loader][::-1]", "which train.py no longer has"),
        ("range(3)", "range(1)", "it had the item 1 there, and has no item now"),
        ("    for x in loader", "    if epoch:\n        continue\n    for x in loader", "has now left that pass"),
        ("update(x)\n", "update(x, 2.0)\n", "in step 9, the loss was"),
        ("0.01)", "0.02)", "AdamW.lr"),
    ],
)
def test_an_edit_that_changes_the_run_gets_one_line(tmp_path: Path, old: str, new: str, message: str) -> None:
    script = killed(tmp_path, EPOCHS)
    script.edit(EPOCHS.replace(old, new))
    outcome = script.run(8)
    last_line = outcome.output.splitlines()[-1].replace(f"{tmp_path}/", "")
    assert outcome.code == EXIT_REFUSED and message in last_line and "Traceback" not in outcome.output, outcome.output


def test_a_rejection_ends_a_script_that_catches_every_exception(tmp_path: Path) -> None:
    text = EPOCHS.replace("    for x in loader:\n        update(x)", "  try:\n    for x in loader:\n        update(x)")
    text = text.replace("finish(", "  except BaseException:\n    pass\nfinish(")
    script = killed(tmp_path, text)
    script.edit(text.replace("update(x)\n", "update(x, 2.0)\n"))
    outcome = script.run(8)
    assert (outcome.code, outcome.result) == (EXIT_REFUSED, None), outcome.output


OWN_RESUME = f"""{SETUP}
first, late = 0, 0
if os.path.exists("last.pt"):
    weights, first, late = torch.load("last.pt")
    model.load_state_dict(weights)
epochs = range(first, 4)
for epoch in epochs:
    for x in loader:
        update(x, 1.0 + late)
    late += epoch
    torch.save([model.state_dict(), epoch + 1, late], "last.pt")
finish(model, late)
"""
"""Nothing hides its checkpoint from a restart here, because there is no launcher."""


def test_a_script_that_has_loaded_another_checkpoint_is_rejected_unless_that_is_allowed(tmp_path: Path) -> None:
    script = killed(tmp_path, OWN_RESUME.replace("in epochs", "in range(first, 4)"), interval=4)
    outcome = script.run(4)
    line = outcome.output.splitlines()[-1]
    assert outcome.code == EXIT_REFUSED and "another value of first " in line and "initial_state" in line, line
    assert script.run(4, **{"checkpoint.allow_change": ["initial_state"]}).result == script.expected


@pytest.mark.parametrize(
    "start",
    [
        "torch.manual_seed(os.getpid())",
        "import time\nnow, seed = time.time_ns(), os.getpid()\ntorch.manual_seed(seed)\nscore = torch.rand(1).item()",
        "num_cores = os.getpid() + 1",
        "owner = os.getpid()\ntorch.rand(owner % 100_000)",  # as if only the first start had filled a cache
    ],
)
def test_another_seed_or_another_number_alone_is_accepted(tmp_path: Path, start: str) -> None:
    # The prelude's seed doesn't count as the first.
    seeds = "from outlast.utils.script_seeds import ScriptSeeds\nScriptSeeds.first = None\n"
    text = EPOCHS.replace("model, loader = network(), ", "loader = ")
    text = text.replace("optimizer = ", f"{seeds}{start}\nmodel = network()\noptimizer = ")
    outcome = killed(tmp_path, text).run(8)
    assert outcome.code == EXIT_OK and "verified the resume" in outcome.output, outcome.output


@pytest.mark.parametrize("interval", [4, 8])
def test_an_earlier_releases_run_may_resume_by_itself(tmp_path: Path, interval: int) -> None:
    """With an interval of 8, the script's checkpoint is the newer one, and has a value that outlast's lacks."""
    script = Script(tmp_path, OWN_RESUME)
    with replaced(training, "describe_start", lambda program: replace(describe_start(program), hides_files=False)):
        assert script.run(interval, fault_after=14).code == KILLED
    assert script.run(interval, fault_after=9).code == KILLED
    assert script.run(interval, fault_after=1).code == KILLED
    (script.cwd / "last.pt").unlink()
    outcome = script.run(interval)
    assert outcome.result == script.expected and "warning" not in outcome.output, outcome.output


def test_only_weights_that_change_are_stored(tmp_path: Path) -> None:
    text = f"""{SETUP}
teacher, average = nn.Linear(4, 4), copy.deepcopy(model).requires_grad_(False)
for x in loader:
    update(teacher(x).detach())
    for mean, p in zip(average.parameters(), model.parameters()):
        mean.data.lerp_(p.data, 0.1)
finish(model, average)
"""
    script = Script(tmp_path, text)
    assert script.run(fault_after=3).code == KILLED
    checkpoint = newest(script.run_dir)
    assert checkpoint and {name.split(".")[1] for name in checkpoint.layout(model_only=True)} == {"model", "average"}
    script.edit(text.replace("for x in loader", "teacher.bias.data += 1\nfor x in loader"))
    assert "teacher.bias isn't stored" in script.run().output
    script.edit(text)
    assert script.run().result == script.expected


def test_the_repeated_start_of_an_epoch_changes_no_file(tmp_path: Path) -> None:
    script = killed(
        tmp_path, EPOCHS.replace("    for x in", "    torch.save(model.state_dict(), f'{epoch}.pt')\n    for x in")
    )
    assert script.run(8).result == script.expected
    assert (script.cwd / "1.pt").read_bytes() == (tmp_path / "plain" / "1.pt").read_bytes()


def at_epoch_start(code: str, setup: str = "") -> str:
    """Return `EPOCHS` with more code above its loops, and at the top of each epoch."""
    return EPOCHS.replace("for epoch in range(3):\n", f"{setup}\nfor epoch in range(3):\n{indent(code, '    ')}\n")


def test_the_repeated_start_of_an_epoch_sees_the_checkpoints_weights_and_may_add_to_the_objects(tmp_path: Path) -> None:
    setup = "initial, extra = model[0].weight.sum().item(), nn.Linear(1, 1)"
    code = """
assert (model[0].weight.sum().item() == initial) == (model[1].num_batches_tracked == 0) == (epoch == 0)
os.makedirs(f"out/epoch{epoch}", exist_ok=epoch != 1)
if epoch == 1:
    optimizer.add_param_group({"params": extra.parameters()})
"""
    script = killed(tmp_path, at_epoch_start(code, setup))
    outcome = script.run(8)
    assert outcome.result == script.expected, outcome.output


def test_the_start_of_an_epoch_is_repeated_although_a_dictionary_forbids_removing_a_new_key(tmp_path: Path) -> None:
    """diffusers' `save_pretrained` adds a key to such a dictionary, which is the model's configuration."""
    text = f"""{SETUP}
class Frozen(dict):
    def __delitem__(self, key):
        raise Exception("frozen")

model.config = Frozen(width=4)
for epoch in range(3):
    factor = len(model.config)
    for x in loader:
        update(x, factor / len(model.config))
        model.config[f"saved in epoch {{epoch}}"] = True
finish(model)
"""
    script = killed(tmp_path, text)
    outcome = script.run(8)
    assert outcome.result == script.expected, outcome.output


def test_the_repeated_start_of_an_epoch_prints_only_if_it_fails(tmp_path: Path) -> None:
    setup = "import logging, tqdm\nlogging.getLogger('script').addHandler(logging.FileHandler('../log'))"
    code = """
print("printed", epoch), logging.getLogger("script").warning("logged %d", epoch)
logging.getLogger("outlast").info("outlast's line %d", epoch)
assert not os.path.exists("../fail")
bar = tqdm.tqdm(desc=f"bar {epoch}", mininterval=0)
"""
    script = killed(tmp_path, at_epoch_start(code, setup).replace("  update(x)\n", "  update(x), bar.update()\n"))
    (tmp_path / "log").unlink()
    output = script.run(8, fault_after=2).output
    assert "printed" not in output and "bar 1: 0it" not in output and not (tmp_path / "log").read_text(), output
    assert "outlast's line 1" in output and "bar 1: 1it" in output, output
    (tmp_path / "fail").touch()
    output = script.run(8).output
    assert "printed 1" in output and "AssertionError" in output and (tmp_path / "log").read_text() == "logged 1\n"


def test_a_function_may_enter_the_same_loop_twice_in_an_epoch(tmp_path: Path) -> None:
    text = f"""{SETUP}
def run_epoch(factor):
    for x in loader:
        update(x, factor)
for epoch in range(2):
    run_epoch(1.0)
    run_epoch(0.5)
finish(model)
"""
    script = killed(tmp_path, text)
    assert script.run(8).result == script.expected


def test_an_optimizer_that_no_variable_leads_to_is_named(tmp_path: Path) -> None:
    code = "if epoch == 1:\n    torch.hidden = torch.optim.Adam(model.parameters(), 0.02)"
    text = at_epoch_start(code).replace("optimizer.step()", "getattr(torch, 'hidden', optimizer).step()")
    assert "Adam (none of the script's variables leads to this optimizer)" in Script(tmp_path, text).run(4).output


def test_a_script_that_exits_in_its_loop_is_finished(tmp_path: Path) -> None:
    script = Script(
        tmp_path,
        f"{SETUP}\nfor x in loader:\n    update(x)\n    finish(model)\n    sys.exit()\n1 / 0",
    )
    assert script.run().result == script.expected
    assert (script.run().code, (script.run_dir / "done.json").exists()) == (EXIT_OK, True)


def test_a_stop_in_a_short_pass_without_moments_waits_for_the_next(tmp_path: Path) -> None:
    script = Script(
        tmp_path, f"{SETUP}\nfor x in loader:\n    for critic in range(3):\n        update(x)\nfinish(model)"
    )
    assert script.run(100, fault_after=10, stops=True).code == EXIT_STOPPED
    checkpoint = newest(script.run_dir)
    assert checkpoint and checkpoint.step == 13
    assert script.run(100).result == script.expected


def test_a_long_stage_after_a_short_warm_up_can_be_stopped(tmp_path: Path) -> None:
    loops = "for num_steps in (2, 40):\n    for step in range(num_steps):\n        update(torch.randn(4, 4))"
    script = Script(tmp_path, f"{SETUP}\n{loops}\nfinish(model)")
    assert script.run(100, fault_after=10, stops=True).code == EXIT_STOPPED
    assert script.run(100).result == script.expected


LONG_STEPS = f"""{SETUP}
from outlast.programs.loops import moments
from outlast.programs.state.tracking.tracker import StateTracker

# Only the decisions about moments see this clock, which is in a module that isn't tracked.
sys.now = 0.0
moments.time = type("Clock", (), {{"monotonic": lambda: sys.now}})
begin_epoch = StateTracker.begin_epoch
StateTracker.begin_epoch = lambda *args: print("recording a moment") or begin_epoch(*args)

num_passes = 0
for epoch in range(4):
    batches = iter(loader)
    shifts = iter(range(10 * epoch, 100))
    for step in range(3):
        parts = [next(batches) * random.random() + next(shifts) for _ in range(2)]
        for index, x in enumerate(parts):
            sys.now += 10
            update(x) if index == 1 else model(x).mean().backward()
        sys.now += AFTER_STEP_S
        model[0].bias.data *= 0.9
        num_passes += 1  # after the tracker has examined the step
    sys.now += 100
finish(model, num_passes)
"""


@pytest.mark.parametrize(("after_step_s", "num_moments", "num_loops"), [(0, 8, 2), (10, 22, 3)])
def test_a_long_pass_that_ends_with_its_step_needs_no_moments(
    tmp_path: Path, after_step_s: int, num_moments: int, num_loops: int
) -> None:
    """Each of the three epochs has two moments, and so has the first step. A stop still loses no step."""
    script = Script(tmp_path, f"AFTER_STEP_S = {after_step_s}\n{LONG_STEPS}")
    stopped = script.run(100, fault_after=8, stops=True)
    assert stopped.code == EXIT_STOPPED and stopped.output.count("recording a moment") == num_moments, stopped.output
    checkpoint = newest(script.run_dir)
    assert checkpoint and checkpoint.step == 8
    stored = StoredState("", checkpoint.meta, checkpoint.layout, checkpoint.read_into)
    assert len(Position.read(stored).loops) == num_loops
    outcome = script.run(100)
    assert outcome.result == script.expected and "warning" not in stopped.output + outcome.output, outcome.output
    assert ("verified the resume" in outcome.output) or num_loops == 3


def test_a_checkpoint_by_time_follows_a_long_pass_without_moments(tmp_path: Path) -> None:
    due_after_step_6 = (
        "from outlast.core.checkpoint.interim import InterimSchedule\n"
        "InterimSchedule.is_due = lambda self, *_, **__: self._step == 6\n"
    )
    script = Script(tmp_path, f"AFTER_STEP_S = 0\n{due_after_step_6}{LONG_STEPS}")
    assert script.run(100, fault_after=9).code == KILLED
    checkpoint = newest(script.run_dir)
    assert checkpoint and checkpoint.step == 6
    outcome = script.run(100)
    assert outcome.result == script.expected and "verified the resume: the steps up to 8" in outcome.output


def test_a_resume_between_passes_does_not_take_earlier_moments_for_its_own(tmp_path: Path) -> None:
    """The first checkpoint also holds the first step's moments, which don't lead to its position."""
    script = Script(tmp_path, f"AFTER_STEP_S = 0\n{LONG_STEPS}")
    assert script.run(100, fault_after=3, stops=True).code == EXIT_STOPPED
    assert script.run(4, fault_after=4).code == KILLED
    outcome = script.run(100)
    assert outcome.result == script.expected, outcome.output


def test_a_resumed_process_frees_the_values_that_it_replaces(tmp_path: Path) -> None:
    """If the first epoch's iterator stayed alive, the second checkpoint would give its position to a later one."""
    loop = (
        "for epoch in range(4):\n    batches = iter(loader)\n    for step in range(5):\n        update(next(batches))"
    )
    script = Script(tmp_path, f"{SETUP}\n{loop}\nfinish(model)")
    assert script.run(3, fault_after=4).code == script.run(7, fault_after=5).code == KILLED
    outcome = script.run(100)
    assert outcome.result == script.expected, outcome.output


def test_events_have_the_sum_of_the_losses_and_a_traceback_has_the_scripts_line(tmp_path: Path) -> None:
    text = f"""{SETUP}
for step in range(3):
    for part in (0.25, 0.5):
        (model(torch.ones(2, 4)).sum() * 0 + part + step).backward()
    optimizer.step()
    assert step < 2 or "FAULT_AFTER" not in os.environ
finish()
"""
    script = Script(tmp_path, text)
    outcome = script.run()
    assert [event["loss"] for event in read_events(script.run_dir) if event["kind"] == "commit"] == [0.75, 2.75]
    line = script.file.read_text().splitlines().index('    assert step < 2 or "FAULT_AFTER" not in os.environ') + 1
    assert f'train.py", line {line}, in <module>' in outcome.output
