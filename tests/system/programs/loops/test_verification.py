"""Every resume of a script with its own loops is checked, and a difference is believed."""

import json
import random
from pathlib import Path

import pytest
from cases import by_check
from own_loops.forks import KILLED, Script

from outlast.audit import audit
from outlast.core.events import read_events
from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED
from tests.system.programs.loops.test_resume import EPOCHS, SETUP, killed

NATIVE_COUNTER = """
import ctypes, mmap
memory = mmap.mmap(-1, 8)
address = ctypes.addressof(ctypes.c_int64.from_buffer(memory))

def count():
    '''Count the calls in memory that no checkpoint has, as a simulator does.'''
    counter = ctypes.c_int64.from_address(address)
    counter.value += 1
    return counter.value
"""
USES_OF_LOST_STATE = {
    "batch differs": "update(x + count())",
    "loss was": "update(x, count())",
    "learning rate was": "update(x)\n        optimizer.param_groups[0]['lr'] = 0.1 / count()",
    "update of the weights differs": "optimizer.param_groups[0]['eps'] = 0.1 * count() ** 2\n        update(x)",
}


def with_lost_state(use: str) -> str:
    return NATIVE_COUNTER + EPOCHS.replace("  update(x)\n", f"  {use}\n")


def interrupt(script: Script, step: int, stops: bool) -> str:
    """Leave a checkpoint of a step, by a stop or by a kill in the third step after it. Return the output."""
    outcome = script.run(step, fault_after=step if stops else step + 3, stops=stops)
    assert outcome.code == (EXIT_STOPPED if stops else KILLED), outcome.output
    return outcome.output


def resumes(script: Script) -> str:
    report = audit(read_events(script.run_dir))
    assert not report.broken
    return report.resumes


@pytest.mark.parametrize("stops", [False, True])
def test_a_whole_checkpoint_is_verified_by_two_steps(tmp_path: Path, stops: bool) -> None:
    script = Script(tmp_path, EPOCHS)
    interrupt(script, 8, stops)
    outcome = script.run(100)
    assert outcome.result == script.expected and "verified the resume: the steps up to 10" in outcome.output
    assert "once more" not in outcome.output and resumes(script) == "verified, bitwise as without faults"


@pytest.mark.parametrize("stops", [False, True])
@pytest.mark.parametrize("symptom", USES_OF_LOST_STATE)
def test_lost_state_is_rejected_until_the_named_flag_is_passed(tmp_path: Path, symptom: str, stops: bool) -> None:
    script = Script(tmp_path, with_lost_state(USES_OF_LOST_STATE[symptom]))
    interrupt(script, 8, stops)
    name = "data" if symptom == "batch differs" else "computation"
    for _ in range(2):  # with a checkpoint after every step, of which none may escape the check
        outcome = script.run(1)
        line = outcome.output.splitlines()[-1]
        assert outcome.code == EXIT_REFUSED and f"the {symptom}" in line and name in line, outcome.output
    assert script.run(100, **{"checkpoint.allow_change": [name]}).code == EXIT_OK
    assert resumes(script).startswith("continued, but not bitwise, since step")


@pytest.mark.parametrize("seed", range(by_check(3, release=30, full=300)))
def test_lost_state_is_noticed_if_a_step_after_the_checkpoint_was_recorded(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    script = Script(tmp_path, with_lost_state(rng.choice([*USES_OF_LOST_STATE.values(), "count(), update(x)"])))
    step = rng.choice([3, 4, 7, 8, 9, 10, 13, 14])  # two steps precede the next epoch
    stops = rng.random() < 0.5
    interrupt(script, step, stops)
    outcome = script.run(rng.choice([1, 100]))
    if step == 4 and not stops:  # this kill directly follows the checkpoint at the end of the first epoch
        assert resumes(script).startswith("continued, but not verified"), outcome.output
    else:
        assert outcome.code == EXIT_REFUSED or outcome.result == script.expected, outcome.output


def test_the_inputs_of_the_model_stand_for_batches_that_no_loader_has_delivered(tmp_path: Path) -> None:
    text = f"{NATIVE_COUNTER}{SETUP}\nfor step in range(12):\n    update(torch.randn(4, 4) + count())\nfinish(model)"
    script = Script(tmp_path, text)
    interrupt(script, 4, stops=True)
    script.edit(f"torch.set_num_threads(2)\n{text}")  # which excuses another loss
    outcome = script.run(100)
    assert outcome.code == EXIT_REFUSED and "the batch differs" in outcome.output, outcome.output


def test_a_flag_that_stays_in_the_command_excuses_one_resume(tmp_path: Path) -> None:
    script = Script(tmp_path, with_lost_state(USES_OF_LOST_STATE["loss was"]))
    interrupt(script, 3, stops=True)
    flag = {"checkpoint.allow_change": ["computation"]}
    assert script.run(8, fault_after=5, stops=True, **flag).code == EXIT_STOPPED
    outcome = script.run(100, **flag)
    assert outcome.code == EXIT_REFUSED and "computation:8" in outcome.output, outcome.output
    assert script.run(100, **{"checkpoint.allow_change": ["computation", "computation:8"]}).code == EXIT_OK


ENTROPY = "int.from_bytes(os.urandom(4)) / 2**32"


@pytest.mark.parametrize(
    "use", [f"update(x + 100 * torch.tensor([{ENTROPY} for _ in range(4)]))", "update(x, next(z))"]
)
def test_a_script_that_differs_from_itself_continues(tmp_path: Path, use: str) -> None:
    # The first process's factors are 1, the second's 2, and so on.
    setup = "os.mkdir(f'{len(os.listdir())}')\nz = itertools.repeat(len(os.listdir()))\n"
    script = killed(tmp_path, setup + EPOCHS.replace("  update(x)\n", f"  {use}\n"))
    outcome = script.run(8)
    num_resumes = 2 if use == "update(x, next(z))" else 3  # other batches lead to the slow way first
    assert outcome.code == EXIT_OK and outcome.output.count("resumed from step") == num_resumes, outcome.output
    assert "differs between two equal resumes" in outcome.output
    assert resumes(script).startswith("continued, but not bitwise, since step 9")


def test_varying_batches_do_not_excuse_another_learning_rate(tmp_path: Path) -> None:
    noise = f"update(x + 100 * torch.tensor([{ENTROPY} for _ in range(4)]))"
    script = killed(tmp_path, with_lost_state(USES_OF_LOST_STATE["learning rate was"].replace("update(x)", noise)))
    outcome = script.run(8)
    assert outcome.code == EXIT_REFUSED and "in step 10, the learning rate" in outcome.output, outcome.output


def test_an_earlier_launchs_edit_is_no_sign_that_the_script_differs_from_itself(tmp_path: Path) -> None:
    script = killed(tmp_path, EPOCHS)
    for factor in (2, 3):
        script.edit(EPOCHS.replace("update(x)\n", f"update(x, {factor})\n"))
        assert script.run(8).code == EXIT_REFUSED


def test_a_low_precision_does_not_excuse_a_slightly_different_rate(tmp_path: Path) -> None:
    use = "with torch.autocast('cpu'):\n            update(x)\n"
    use += "        optimizer.param_groups[0]['lr'] = 1 / (1e4 + count())"
    script = killed(tmp_path, with_lost_state(use))
    outcome = script.run(8)
    assert outcome.code == EXIT_REFUSED and "the learning rate" in outcome.output and not resumes(script)


def test_rounding_continues_at_once(tmp_path: Path) -> None:
    script = killed(tmp_path, EPOCHS)
    script.edit(EPOCHS.replace("update(x)\n", "update(x, 1 + 1e-6)\n"))
    outcome = script.run(8)
    assert outcome.code == EXIT_OK and "once more" not in outcome.output and "warning" not in outcome.output
    assert resumes(script) == "continued, but not bitwise, since step 9: its results differ within rounding"


def test_items_that_do_not_affect_the_result_may_differ(tmp_path: Path) -> None:
    script = killed(tmp_path, EPOCHS.replace("for x in loader", "for x, _ in zip(loader, iter(os.getpid, None))"))
    outcome = script.run(8)
    assert outcome.result == script.expected and "verified the resume" in outcome.output, outcome.output


def test_another_number_of_workers_excuses_the_batches(tmp_path: Path) -> None:
    script = killed(tmp_path, EPOCHS)
    script.edit(EPOCHS.replace("shuffle=True", "shuffle=True, num_workers=1, multiprocessing_context='fork'"))
    outcome = script.run(8)
    assert outcome.code == EXIT_OK and "once more" not in outcome.output, outcome.output


def test_a_record_of_the_previous_release_is_compared(tmp_path: Path) -> None:
    script = killed(tmp_path, EPOCHS)
    file = script.run_dir / "next_losses.json"
    *_, (checkpoint_id, entry) = json.loads(file.read_text()).items()  # the first epoch's end has one too
    fields = ("losses", "rates", "weights", "epsilon")
    steps = [{"batches": "1f"} | {name: each["ranks"][0][name] for name in fields} for each in entry["records"]]
    file.write_text(json.dumps({checkpoint_id: {"platform": entry["records"][0]["platform"], "steps": steps}}))
    script.edit(EPOCHS.replace("update(x)\n", "update(x, 2.0)\n"))
    assert script.run(8).code == EXIT_REFUSED
    script.edit(EPOCHS)
    assert "verified the resume: the steps up to 10" in script.run(8).output


def test_recording_compiles_nothing_again(tmp_path: Path) -> None:
    text = EPOCHS.replace("optimizer = ", "model.compile(backend='eager')\noptimizer = ")
    text = text.replace("finish(model)", "finish(model, dict(torch._dynamo.utils.counters['frames']))")
    script = Script(tmp_path, f"torch._dynamo.reset(), torch._dynamo.utils.counters.clear()\n{text}")
    assert script.run(4).result == script.expected


# The steps after a stop ---------------------------------------------------------------------------


def test_the_steps_after_a_stop_print_and_write_nothing(tmp_path: Path) -> None:
    body = (
        "update(x)\n        n += 1\n        print('made', n), torch.save(n, 'last.pt'), print(n, file=open('log', 'a'))"
    )
    script = Script(tmp_path, "n = 0\n" + EPOCHS.replace("  update(x)\n", f"  {body}\n"))
    output = interrupt(script, 2, stops=True)
    assert "made 2" in output and "made 3" not in output
    assert (script.cwd / "log").read_text().split() == ["1", "2"]
    assert (script.cwd / "last.pt").read_bytes() != (tmp_path / "plain" / "last.pt").read_bytes()
    assert max(event["step"] for event in read_events(script.run_dir) if event["kind"] == "commit") == 2


EVALUATION = """
def evaluate():
    with torch.no_grad():
        model.eval()(torch.ones(2, 4))
    os.mknod("evaluated") if os.environ.get("STOPS") else None
    model.train()
"""


@pytest.mark.parametrize(
    ("body", "step", "message"),
    [
        ("update(x)\n        evaluate() if (n := n + 1) == 3 else None", 2, "step 3 has the recorded loss"),
        ("update(x)\n    evaluate()", 6, "this resume can't be verified"),
    ],
)
def test_the_steps_after_a_stop_end_before_an_evaluation(tmp_path: Path, body: str, step: int, message: str) -> None:
    script = Script(tmp_path, f"n = 0\n{EVALUATION}" + EPOCHS.replace("  update(x)\n", f"  {body}\n"))
    interrupt(script, step, stops=True)
    assert not (script.cwd / "evaluated").exists()
    outcome = script.run(100)
    assert outcome.result == script.expected and message in outcome.output, outcome.output
    assert resumes(script).startswith("verified" if step == 2 else "continued, but not verified, since step 7")


def test_the_steps_after_a_stop_go_on_after_a_loop_with_a_single_pass(tmp_path: Path) -> None:
    script = Script(tmp_path, EPOCHS.replace("  update(x)\n", "  for _ in [optimizer]:\n            update(x)\n"))
    interrupt(script, 2, stops=True)
    outcome = script.run(100)
    assert outcome.result == script.expected and "verified the resume" in outcome.output, outcome.output


@pytest.mark.parametrize("trouble", ["1 / 0", "sys.exit()", "break", "signal.pause()"])
def test_a_stop_is_a_stop_whatever_the_script_does_next(tmp_path: Path, trouble: str) -> None:
    body = f"update(x)\n    if step == 2 and os.environ.get('STOPS'):\n        {trouble}"
    script = Script(tmp_path, f"{SETUP}\nfor step, x in enumerate(loader):\n    {body}\nfinish(model)")
    assert "Traceback" not in interrupt(script, 2, stops=True)
    outcome = script.run(100)
    assert outcome.result == script.expected and "step 3 has the recorded loss" in outcome.output, outcome.output
