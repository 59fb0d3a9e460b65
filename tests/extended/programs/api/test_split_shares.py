"""A step whose pieces have already left can be computed again."""

from forked import outlast

from outlast.audit import audit
from outlast.core.events import read_events
from tests.system.programs.api.test_split_shares import SCRIPT

USES_GRADIENT_LATE = [
    "model(x).square().mean().backward()",
    "if step >= 6 and microbatch.number % 4 == 3: model.weight.grad.clamp_(-0.1, 0.1)",
]


def test_a_rechecked_step_that_first_uses_a_gradient_needs_no_second_attempt(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT.format(body=f"\n{' ' * 12}".join(USES_GRADIENT_LATE)))
    for groups in (1, 2):
        flags = f"--groups={groups}", f"--fault_tolerance.min_replica_size={groups}", "--fault_tolerance.recheck=0.9"
        done = outlast(
            "launch", "train.py", "--data-parallel=3", *flags, f"--run-dir={groups}", "--page=off", cwd=tmp_path
        )
        assert done.returncode == 0, done.stdout + done.stderr
    events = read_events(tmp_path / "2")
    one, two = audit(read_events(tmp_path / "1")), audit(events)
    assert two.finished and not two.broken and two.final_digest == one.final_digest
    assert not [event["cause"] for event in events if event["kind"] == "retry"]
