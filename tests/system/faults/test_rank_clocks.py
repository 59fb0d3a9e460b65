"""Every rank of a group runs the protocol, so no decision may depend on a duration that a rank has measured itself."""

from runs import Process

from outlast.core.events import read_events
from outlast.core.replication.protocol.replica import PAUSE_S

SCRIPT = f"""
import os, time, torch, outlast

if os.environ["RANK"] == "1":  # by these step times, the pause below would be an ordinary step
    perf_counter = time.perf_counter
    time.perf_counter = lambda: 1000 * perf_counter()

torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with outlast.run("run", model, optimizer, steps=8, microbatches=2) as run:
    for step in run:
        for microbatch in step:
            if step == 6:  # after this pause, the group looks for a newer checkpoint
                time.sleep({PAUSE_S + 1})
            model(torch.ones(4)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
"""


def test_ranks_that_measure_different_step_times_make_the_same_decisions(tmp_path):
    script, run_dir = tmp_path / "train.py", tmp_path / "run"
    script.write_text(SCRIPT)
    launch = Process(
        tmp_path / "out", "launch", str(script), "--groups=1", "--ranks-per-group=2", f"--run-dir={run_dir}"
    )
    assert launch.end() == 0, launch.output()
    assert sum(event["kind"] == "spawn" for event in read_events(run_dir)) == 1, launch.output()
