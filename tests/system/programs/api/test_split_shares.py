"""Real groups split a share with the bits of one group, or keep it whole and say why."""

import pytest
from cases import in_release
from forked import outlast
from runs import Launch

from outlast.audit import audit
from outlast.core.events import read_events

SCRIPT = """
import time, torch, outlast
torch.manual_seed(0)
model, inputs = torch.nn.Linear(4, 4), torch.randn(96, 4)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with outlast.run("run", model, optimizer, steps=8, microbatches=4) as run:
    for step in run:
        for microbatch in step:
            time.sleep(0.03)
            x = inputs[microbatch.number]
            {body}
        optimizer.step()
        optimizer.zero_grad()
"""
PROGRAMS = {
    "had another loss": [
        "if microbatch.number % 4 == 0: hidden = torch.zeros(4)",
        "(output := model(x + hidden)).square().mean().backward()",
        "hidden = output.detach()",
    ],
    "adds to one gradient twice": ["model(x).square().mean().backward()", "model(x / 3).tanh().mean().backward()"],
}
"""The reason that the notice gives -> the lines of a microbatch."""


def num_working(commit):
    return sum(map(bool, commit["by"].values()))


def test_three_groups_divide_one_share_and_a_kill_changes_no_bit(tmp_path):
    options = {"training__min_unit_ms": 20, "fault_tolerance__min_replica_size": 3}  # so that the heal needs no timing
    run = Launch(tmp_path / "run", groups=3, data_parallel=1, training__steps=14, **options)
    run.wait_step(6)
    run.wait_back(1, run.kill(1))
    run.same_bits(training__steps=14)
    assert (
        max(map(num_working, run.events("commit"))) == 3 and "can't divide a share's microbatches" not in run.output()
    )
    assert {event["max_groups"] for event in run.events("start")} == {6}


def test_fsdps_own_use_of_the_gradients_does_not_keep_a_share_whole(tmp_path):
    shard = "torch.distributed.init_process_group('gloo'); torch.distributed.fsdp.fully_shard(model)\noptimizer ="
    script = SCRIPT.format(body="model(x).square().mean().backward()").replace("optimizer =", shard)
    (tmp_path / "train.py").write_text(f"import torch.distributed.fsdp{script}")
    flags = "--data-parallel=1", "--groups=2", "--fault_tolerance.min_replica_size=2"
    done = outlast("launch", "train.py", *flags, "--run-dir=run", "--page=off", cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert max(num_working(event) for event in read_events(tmp_path / "run") if event["kind"] == "commit") == 2


@pytest.mark.parametrize("reason", ["had another loss", *in_release("adds to one gradient twice")])
def test_a_share_that_would_have_other_bits_stays_whole_with_one_notice(tmp_path, reason):
    (tmp_path / "train.py").write_text(SCRIPT.format(body=f"\n{' ' * 12}".join(PROGRAMS[reason])))
    for groups in (1, 2):
        flags = "--data-parallel=1", f"--groups={groups}", f"--fault_tolerance.min_replica_size={groups}"
        done = outlast("launch", "train.py", *flags, f"--run-dir={groups}", "--page=off", cwd=tmp_path)
        assert done.returncode == 0, done.stdout + done.stderr
        notices = [line for line in done.stdout.splitlines() if "can't divide a share's microbatches" in line]
        assert [reason in line for line in notices] == [True] * (groups - 1), done.stdout
    events = read_events(tmp_path / "2")
    one, two = audit(read_events(tmp_path / "1")), audit(events)
    assert two.finished and not two.broken and not two.incidents and two.final_digest == one.final_digest
    assert {num_working(event) for event in events if event["kind"] == "commit"} == {1}
    assert {event["max_groups"] for event in events if event["kind"] == "shares"} == {1}
