"""A large array is stored only if training has changed it, and a checkpoint or a resume copies it at most once."""

from pathlib import Path

import pytest
from own_loops.forks import KILLED, Script

ARRAY_BYTES = 256 << 20
SHAPE = (ARRAY_BYTES >> 12, 1024)
SCRIPT = """
def memory(field):
    with open("/proc/self/status") as status:
        return next(1024 * int(line.split()[1]) for line in status if line.startswith(field))

model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
at_start = memory("VmRSS")
rows = {before}
for epoch in range(2):
    for step in range(3):
        rows = {first} if rows is None else rows
        model(torch.as_tensor(rows[7001, 3:7]).clone()).backward()
        optimizer.step()
        {change}
        print("peak", memory("VmHWM") - at_start)
        stepped()
finish(model)
"""
ARRAY = f"np.ones({SHAPE}, np.float32)"
TENSOR = f"torch.ones({SHAPE})"
CHANGE = "rows[7001, 5] += 1"


@pytest.mark.parametrize(
    ("before", "first", "change"),
    [
        (ARRAY, None, CHANGE),
        (TENSOR, None, CHANGE),
        (f"{ARRAY}[:, 1:]", None, CHANGE),
        (None, ARRAY, CHANGE),
        (None, TENSOR, CHANGE),
        (f"{ARRAY}[:, 1:]", None, ""),
        (f"{TENSOR}[:, 1:]", None, ""),
    ],
    ids=["array", "tensor", "columns", "new array", "new tensor", "unchanged array", "unchanged tensor"],
)
def test_size_and_peak_memory(tmp_path: Path, before: str | None, first: str | None, change: str) -> None:
    script = Script(tmp_path, SCRIPT.format(before=before, first=first, change=change))
    assert script.run(4, fault_after=5).code == KILLED
    stored_bytes = sum(file.stat().st_size for file in (script.run_dir / "checkpoints").rglob("*"))
    assert round(stored_bytes / ARRAY_BYTES, 1) == bool(change)
    outcome = script.run(4)
    assert outcome.result == script.expected and "warning" not in outcome.output, outcome.output
    peak = max(int(line.split()[1]) for line in outcome.output.splitlines() if line.startswith("peak"))
    assert peak / ARRAY_BYTES < 1.5 + bool(change)
