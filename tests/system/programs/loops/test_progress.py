"""The epoch and the total that an unchanged loop reports, compared with the steps that it then makes."""

from pathlib import Path
from typing import Any

import pytest
from cases import in_release
from own_loops.forks import KILLED, Script

from outlast.core.events import read_events

SETUP = """
from tqdm import tqdm, trange
model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = DataLoader(Noisy(16), batch_size=2, shuffle=True)
def update(x):
    model(x).square().mean().backward()
    optimizer.step(), optimizer.zero_grad(), stepped()
def stream():
    yield from loader
"""
SHUFFLING_LENGTH = """
class Buckets:
    def __iter__(self): return iter(random.sample([[i, i + 1] for i in range(0, 16, 2)], 8))
    def __len__(self): return len([*iter(self)])
loader = DataLoader(Noisy(16), batch_sampler=Buckets())
"""
ACCUMULATION = """
for epoch in trange(3):
    for i, x in enumerate(tqdm(loader)):
        model(x).mean().backward()
        if i % 3 == 2 or i == 7:
            optimizer.step(), optimizer.zero_grad(), stepped()
"""
UNTIL_STEP_12 = """
step = 0
while step < 12:
    for x in loader:
        update(x)
        if (step := step + 1) == 12:
            break
"""
GENERATOR = """
def train():
    for epoch in range(3):
        for x in loader:
            update(x)
            yield epoch
for epoch in train():
    pass
"""


def epochs_of(header: str, body: str = "update(x)") -> str:
    return f"for epoch in range(3):\n    for {header}:\n        {body}\n"


def commits_of(script: Script) -> list[dict[str, Any]]:
    return [event for event in read_events(script.run_dir) if event["kind"] == "commit"]


def train(tmp_path: Path, loops: str) -> list[dict[str, Any]]:
    """Return a script's commits, after checking that the estimates have changed no bit of its result."""
    script = Script(tmp_path, f"{SETUP}{loops}\nfinish(model)")
    outcome = script.run(interval=100)
    assert (outcome.code, outcome.result) == (0, script.expected), outcome.output
    return commits_of(script)


@pytest.mark.parametrize(
    ("loops", "exact_from"),
    [
        pytest.param(epochs_of("i, (x, _) in enumerate(zip(tqdm(loader), range(6)))"), 1, id="wrappers"),
        pytest.param(ACCUMULATION, 3, id="accumulation"),
        pytest.param(epochs_of("i, x in enumerate(loader)", "update(x)\n        if i == 4: break"), 5, id="break"),
        pytest.param(SHUFFLING_LENGTH + epochs_of("x in loader"), 9, id="sampler whose length draws numbers"),
        pytest.param(GENERATOR, 1, id="generator"),
        *in_release(
            (epochs_of("i, x in enumerate(DataLoader(Noisy(16), 2))"), 1),
            (epochs_of("x in tqdm(stream(), total=8)"), 1),
            (epochs_of("x in stream()"), 9),
            (epochs_of("x in torch.randn(8, 2, 4)"), 1),
            ("import accelerate\nloader = accelerate.Accelerator().prepare(loader)\n" + epochs_of("x in loader"), 1),
        ),
    ],
)
def test_the_estimate_becomes_the_number_of_steps(tmp_path: Path, loops: str, exact_from: int) -> None:
    commits = train(tmp_path, loops)
    steps_per_epoch = len(commits) // 3
    assert {commit["expected_steps"] for commit in commits[exact_from - 1 :]} == {len(commits)}
    assert [(c["epoch"], c["epochs"]) for c in commits] == [(n, 3) for n in (1, 2, 3) for _ in range(steps_per_epoch)]
    assert commits[-2]["left_s"] >= commits[-1]["left_s"] == 0


def test_a_single_loop_has_no_epochs_and_its_passes_before_the_first_update_dont_count(tmp_path: Path) -> None:
    commits = train(tmp_path, "for i in range(100):\n    if i >= 60 and i % 4 == 0: update(torch.randn(2, 4))")
    assert {(commit["expected_steps"], commit.get("epoch")) for commit in commits[1:]} == {(10, None)}


def test_a_while_loop_has_epochs_but_no_total(tmp_path: Path) -> None:
    commits = train(tmp_path, UNTIL_STEP_12)
    assert [(c["epoch"], c["epochs"], c["expected_steps"]) for c in commits] == [(1, 0, 0)] * 8 + [(2, 0, 0)] * 4


def test_a_run_continues_past_its_estimate(tmp_path: Path) -> None:
    commits = train(tmp_path, epochs_of("x in torch.randn(1 + 10 * epoch, 2, 4)"))
    assert commits[0]["expected_steps"] == 3 and commits[-1]["step"] == commits[-1]["expected_steps"] == 33


def test_a_resume_keeps_what_the_first_epoch_has_shown(tmp_path: Path) -> None:
    script = Script(tmp_path, f"{SETUP}{epochs_of('x in stream()')}\nfinish(model)")
    assert script.run(interval=10, fault_after=12).code == KILLED
    assert script.run(interval=10).result == script.expected
    assert {commit["expected_steps"] for commit in commits_of(script)[8:]} == {24}
