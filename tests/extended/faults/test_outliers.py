"""One group's corrupt weight doesn't reach the shared model, and that group's optimizer state is healed."""

from pathlib import Path

import pytest
import torch
from cases import in_full
from forked import outlast

from outlast.audit import audit
from outlast.core.events import read_events

SCRIPT = """
import sys, torch, outlast
torch.manual_seed(0)
model, x = torch.nn.Linear(16, 1), torch.randn(64, 16)
optimizer = torch.optim.AdamW(model.parameters(), 0.05)
with outlast.run("run", model, optimizer, steps=30, microbatches=4) as run:
    for step in run:
        for _ in step:
            (model(x) - x[:, :1]).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step == int(sys.argv[1]) and run.group == 0 and not step.skipped:
            model.weight.data[0, 0] = 1e9
torch.save([model.weight, optimizer.state[model.weight]["exp_avg_sq"]], f"end{run.group}.pt")
"""


@pytest.mark.parametrize(
    ("method", "step", "flag"),
    [
        ("diloco", 2, "--fault_tolerance.fragment_sync_delay=1"),
        *in_full(
            ("diloco", 12, "--ranks-per-group=2"),
            ("local_sgd", 27, "--fault_tolerance.codec=int4"),
            ("sparseloco", 12, "--fault_tolerance.bucket={}/bucket"),
        ),
    ],
)
def test_a_huge_update_is_excluded_and_its_group_heals(tmp_path: Path, method: str, step: int, flag: str) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "bucket").mkdir()
    flags = [f"--fault_tolerance.semi_sync_method={method}", "--fault_tolerance.sync_steps=5", flag.format(tmp_path)]
    flags += ["--groups=2", "--page=off", "--run-dir=run"]
    done = outlast("launch", "train.py", *flags, "--", str(step), cwd=tmp_path, OUTLAST_TOKEN="0123456789abcdef")
    assert done.returncode == 0, done.stdout + done.stderr
    events = read_events(tmp_path / "run")
    assert (report := audit(events)).finished and not report.broken
    excluded = {(e["group"], e["member"][:2], e["round"]) for e in events if e["kind"] == "excluded"}
    assert excluded == {(group, "g0", step // 5 + 1) for group in range(2)}
    assert sum(e["kind"] == "spawn" for e in events) == 2
    assert all(t.abs().max() < 100 for group in range(2) for t in torch.load(tmp_path / f"end{group}.pt"))
