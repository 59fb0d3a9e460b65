"""What an evaluation in a round's last step sees, and that it never changes the training."""

from pathlib import Path

import pytest
from forked import outlast

SCRIPT = """import contextlib, sys, torch, outlast
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), 1.0)

@contextlib.contextmanager
def swapped():
    own, model.weight.data = model.weight.data, torch.full((1, 1), 99.0)
    yield
    model.weight.data = own

def evaluate(run, context):
    with context:
        for microbatch in run.evaluation(1):
            microbatch.count(model.weight.sum(), 1)
            seen.append(model.weight.item())

seen = []
with outlast.run("run", model, optimizer, steps=9) as run:
    for step in run:
        for _ in step:
            (-model.weight.sum()).backward()
        if step == 6:
            evaluate(run, contextlib.nullcontext())
        optimizer.step()
        optimizer.zero_grad()
        if step in (2, 4, 8):
            evaluate(run, swapped() if step == 4 else torch.inference_mode())
        if step == 8 and "end" in sys.argv:
            run.end()
print("seen", seen, "final", model.weight.item())
"""


@pytest.mark.parametrize(("argument", "final"), [("all", 9.0), ("end", 8.0)])
def test_only_a_completed_update_ends_the_round_early(tmp_path: Path, argument: str, final: float) -> None:
    """Each step adds 1. Step 4 evaluates other weights, and step 6 evaluates before its update."""
    (tmp_path / "train.py").write_text(SCRIPT)
    flags = ["semi_sync_method=diloco", "sync_steps=2", "min_replica_size=2"]
    options = "--data-parallel=2", "--page=off", "--run-dir=run", *(f"--fault_tolerance.{flag}" for flag in flags)
    done = outlast(
        "launch",
        "train.py",
        *options,
        "--outer_optimizer.lr=1",
        "--outer_optimizer.momentum=0",
        "--outer_optimizer.nesterov=false",
        "--",
        argument,
        cwd=tmp_path,
    )
    logs = "".join(path.read_text() for path in (tmp_path / "run/logs").glob("g*.log"))
    assert done.returncode == 0, done.stdout + done.stderr
    assert logs.count(f"seen [2.0, 2.0, 4.0, 8.0] final {final}") == 2, logs
