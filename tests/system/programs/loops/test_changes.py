"""An allowed change takes effect in a script with its own loops, as in a plain script that makes it at that step."""

from pathlib import Path
from textwrap import indent

import pytest
from own_loops.forks import KILLED, Script

from outlast.errors import EXIT_OK, EXIT_REFUSED

SETUP = """
model, loader = network(), DataLoader(Noisy(24), 4, shuffle=True)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
step = 0

def update(x):
    global step
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
    step += 1
    stepped()
"""


def plain_result(directory: Path, text: str) -> str:
    (directory / "reference").mkdir(exist_ok=True)
    return Script(directory / "reference", text).expected


def killed(directory: Path, text: str) -> Script:
    """Return a script whose newest checkpoint is that of step 8, which is the second of its second epoch."""
    script = Script(directory, text)
    outcome = script.run(8, fault_after=11)
    assert outcome.code == KILLED, outcome.output
    return script


def allowing(*names: str) -> dict[str, tuple[str, ...]]:
    return {"checkpoint.allow_change": names}


# Settings ------------------------------------------------------------------------------------------

SCHEDULED = f"""{SETUP}
scheduler = torch.optim.lr_scheduler.SCHEDULER
model.register_buffer("weight", torch.tensor(1.0))
for epoch in range(3):
    for x in loader:
        pass  # CHANGE
        update(x * model.weight)
        scheduler.step()
finish(model)
"""
HALVED = "optimizer.param_groups[0]['lr'] /= 2"
COSINE = "CosineAnnealingLR(optimizer, 20)"
LINEAR = "LambdaLR(optimizer, lambda n: 1 - n / 20)"


def replacing(scheduler: str) -> str:
    """Return code that gives the optimizer a new scheduler, and moves it to the present step."""
    return (
        f"optimizer.param_groups[0]['lr'] = 0.01; scheduler = torch.optim.lr_scheduler.{scheduler}; "
        "[scheduler.step() for _ in range(8)]"
    )


@pytest.mark.parametrize(
    ("scheduler", "old", "new", "name", "by_hand"),
    [
        ("ConstantLR(optimizer, 1.0)", "0.01)", "0.005)", "AdamW.lr", HALVED),
        ("StepLR(optimizer, 3)", "0.01)", "0.005)", "AdamW.lr", HALVED),
        (LINEAR, "0.01)", "0.005)", "AdamW.lr", f"{HALVED}; scheduler.base_lrs[0] /= 2"),
        (COSINE, "0.01)", "0.01, (0.5, 0.9))", "computation", "optimizer.param_groups[0]['betas'] = 0.5, 0.9"),
        (COSINE, "20)", "40)", "computation", replacing(COSINE.replace("20", "40"))),
        (LINEAR, "20)", "40)", "computation", replacing(LINEAR.replace("20", "40"))),
        (COSINE, "tensor(1.0)", "tensor(3.0)", "computation", "model.weight.fill_(3.0)"),
    ],
    ids=["rate", "scheduled rate", "rate of a function", "betas", "schedule", "schedule's function", "buffer"],
)
def test_a_changed_setting_takes_effect_and_lasts(
    tmp_path: Path, scheduler: str, old: str, new: str, name: str, by_hand: str
) -> None:
    text = SCHEDULED.replace("SCHEDULER", scheduler)
    script = killed(tmp_path, text)
    script.edit(text.replace(old, new))
    assert script.run(4, fault_after=7, **allowing(name)).code == KILLED
    outcome = script.run(4)
    assert outcome.result == plain_result(tmp_path, text.replace("pass  # CHANGE", f"if step == 8: {by_hand}"))
    assert "verified the resume" in outcome.output


@pytest.mark.parametrize(
    ("scheduler", "metric"), [("StepLR(optimizer, 1)", ""), ("ReduceLROnPlateau(optimizer, patience=0)", "1.0")]
)
def test_a_scheduler_reports_a_changed_rate_before_its_next_step(tmp_path: Path, scheduler: str, metric: str) -> None:
    text = f"""{SETUP}
scheduler = torch.optim.lr_scheduler.{scheduler}
for epoch in range(3):
    for x in loader:
        update(x)
        assert scheduler.get_last_lr() == [optimizer.param_groups[0]["lr"]]
        if step in (2, 4):
            scheduler.step({metric})
finish(model)
"""
    script = killed(tmp_path, text)
    script.edit(text.replace("0.01)", "0.005)"))
    outcome = script.run(8, **allowing("AdamW.lr"))
    assert outcome.code == EXIT_OK, outcome.output


def test_a_rate_in_a_tensor_changes_too(tmp_path: Path) -> None:
    text = SCHEDULED.replace("SCHEDULER", "StepLR(optimizer, 3)").replace("0.01)", "torch.tensor(0.01))")
    script = killed(tmp_path, text)
    script.edit(text.replace("0.01", "0.005"))
    expected = plain_result(tmp_path, text.replace("pass  # CHANGE", f"if step == 8: {HALVED}"))
    assert script.run(8, **allowing("computation")).result == expected


def test_a_number_that_the_epoch_derives_from_a_setting_changes_at_once(tmp_path: Path) -> None:
    text = f"""{SETUP}
alpha = 0.5
for epoch in range(2):
    weight, total = alpha * (epoch + 1), 0
    for x in loader:
        pass  # CHANGE
        total += 1
        update(x * weight + total)
finish(model)
"""
    script = killed(tmp_path, text)
    script.edit(text.replace("0.5", "2.0"))
    expected = plain_result(tmp_path, text.replace("pass  # CHANGE", "if step == 8: weight = 4.0"))
    assert script.run(8, **allowing("computation")).result == expected


def test_a_buffer_that_is_random_keeps_the_checkpoints_value(tmp_path: Path) -> None:
    text = SCHEDULED.replace("SCHEDULER", COSINE)
    script = killed(tmp_path, text)
    script.edit(text.replace("tensor(1.0)", "tensor(np.random.default_rng().random())"))
    assert script.run(8).result == script.expected


def test_other_trained_parameters_are_rejected(tmp_path: Path) -> None:
    text = SCHEDULED.replace("SCHEDULER", COSINE)
    script = killed(tmp_path, text)
    script.edit(text.replace("step = 0", "step = 0; model[0].requires_grad_(False)"))
    outcome = script.run(8, **allowing("computation"))
    assert outcome.code == EXIT_REFUSED and "freezes other parameters" in outcome.output


def test_a_new_initial_value_that_has_no_effect_is_named(tmp_path: Path) -> None:
    text = f"""{SETUP}
noise = 0.5
for x in itertools.chain(loader, loader, loader):
    noise /= 2
    update(x + noise)
"""
    script = killed(tmp_path, text + "finish(model)")
    script.edit(text.replace("0.5", "0.7") + "finish(model)")
    outcome = script.run(8, **allowing("computation"))
    assert outcome.result == script.expected and "training has changed noise, so" in outcome.output


# Length --------------------------------------------------------------------------------------------

END_OF_EPOCH = """
    model.eval()
    history.append(model(torch.randn(2, 4)).sum().item())
    scheduler.step()
"""
LOOPS = {
    "epochs": f"""
for epoch in range(LENGTH // 6):
    model.train()
    for x in loader:
        update(x)
{END_OF_EPOCH}""",
    "while": """
batches = itertools.cycle(loader)
while step < LENGTH:
    update(next(batches))
""",
    "break at the end": """
while True:
    for _ in range(2):
        update(torch.randn(4, 4))
    if step >= LENGTH:
        break
""",
    "break in the epoch": f"""
done = False
for epoch in range(10):
    model.train()
    for x in loader:
        update(x)
        if step >= LENGTH:
            done = True
            break
        history.append(random.random())
{END_OF_EPOCH}
    if done:
        break
""",
    "break before the step": f"""
for epoch in range(-(-LENGTH // 6)):
    model.train()
    for i, x in enumerate(loader):
        x = x + i
        if step >= LENGTH:
            break
        update(x)
{END_OF_EPOCH}""",
    "nested return": """
def train():
    while True:
        for i, x in enumerate(loader):
            with torch.enable_grad():
                if i % 3:
                    update(x)
                    if step >= LENGTH:
                        return step
                    history.append(i)
                else:
                    history.append(-1)
history.append(train())
""",
    "break in each epoch": f"""
for epoch in range(LENGTH // 6):
    model.train()
    for i, x in enumerate(loader):
        update(x)
        if i == 2:
            break
{END_OF_EPOCH}""",
}


def with_length(loops: str, length: int) -> str:
    setup = f"{SETUP}\nscheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)\nhistory = []\n"
    return f"{setup}{LOOPS[loops].replace('LENGTH', str(length))}\nfinish(model, history)\n"


@pytest.mark.parametrize("loops", LOOPS)
def test_a_finished_run_is_extended_to_the_plain_result(tmp_path: Path, loops: str) -> None:
    script = Script(tmp_path, with_length(loops, 26))
    assert script.run(8).result == script.expected
    assert "makes no step after" in script.run(8, **allowing("steps")).output
    unchanged = script.run(8, **allowing("steps", "code"))
    assert unchanged.result == script.expected and "extending" not in unchanged.output

    script.edit(with_length(loops, 45))
    first = script.run(4, fault_after=2, **allowing("steps"))
    assert first.code == KILLED and "extending the run" in first.output, first.output
    assert script.run(4, fault_after=6, **allowing("steps")).code == KILLED
    expected = plain_result(tmp_path, with_length(loops, 45))
    for _ in range(2):
        outcome = script.run(4, **allowing("steps"))
        assert outcome.result == expected and "warning" not in outcome.output, outcome.output


@pytest.mark.parametrize(
    ("ending", "message"),
    [
        ("if step < 9:\n            continue\n        break", "has left its last epoch early"),
        ("is_last = step >= 9\n        if is_last:\n            break", "has left its last epoch early"),
        ("if step >= 9:\n            nn.init.zeros_(model[0].weight)\n            return", "can't be extended"),
    ],
    ids=["no test", "flag", "other weights"],
)
def test_a_run_that_cant_continue_exactly_isnt_passed_off_as_longer(tmp_path: Path, ending: str, message: str) -> None:
    loops = f"while step < 9:\n    for x in loader:\n        update(x)\n        {ending}\n"
    text = f"{SETUP}\ndef train():\n{indent(loops, '    ')}train()\nfinish(model)"
    script = Script(tmp_path, text)
    assert script.run(8).code == EXIT_OK
    script.edit(text.replace(" 9", " 15"))
    outcome = script.run(8, **allowing("steps"))
    assert outcome.code == EXIT_REFUSED and message in outcome.output, outcome.output
    assert script.run(8, **allowing("code")).result == script.expected


def test_an_extension_keeps_a_rate_that_the_script_has_lowered_after_a_warm_up(tmp_path: Path) -> None:
    text = f"""{SETUP}
warm_up = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda n: min(1, (n + 1) / 3))
for epoch in range(2):
    for x in loader:
        update(x)
        if step < 3:
            warm_up.step()
    optimizer.param_groups[0]["lr"] /= 10
finish(model)
"""
    script = Script(tmp_path, text)
    assert script.run(8).code == EXIT_OK
    script.edit(longer := text.replace("range(2)", "range(3)"))
    assert script.run(8, **allowing("steps")).result == plain_result(tmp_path, longer)


def test_more_epochs_of_an_unfinished_task_repeat_none(tmp_path: Path) -> None:
    text = f"""{SETUP}
for task in range(2):
    for epoch in range(2):
        for x in loader:
            update(x)
finish(model)
"""
    script = killed(tmp_path, text)
    script.edit(longer := text.replace("epoch in range(2)", "epoch in range(3)"))
    assert script.run(8, **allowing("steps")).result == plain_result(tmp_path, longer)


# Batches -------------------------------------------------------------------------------------------

BATCHES = {
    "loader": ("loader = DataLoader(rows, SIZE, shuffle=True)", "", "loader"),
    "loader of each epoch": ("", "loader = DataLoader(rows, SIZE, shuffle=True)", "loader"),
    "list of each epoch": ("", "batches = rows[torch.randperm(24)].split(SIZE)", "batches"),
    "generator": ("def batches():\n    yield from rows[torch.randperm(24)].split(SIZE)", "", "batches()"),
}


@pytest.mark.parametrize("kind", BATCHES)
def test_another_batch_size_begins_the_epochs_data_again(tmp_path: Path, kind: str) -> None:
    before, in_epoch, header = BATCHES[kind]
    text = f"""{SETUP}
rows = torch.arange(24)
{before}
for epoch in range(3):
    seen = []
    {in_epoch}
    for x in {header}:
        update(torch.randn(4, 4) + x[0])
        seen += x.tolist()
    print("epoch", epoch, step, sorted(seen) == rows.tolist())
finish(model)
"""
    results = []
    for directory in (tmp_path / "undisturbed", tmp_path / "killed again"):
        directory.mkdir()
        script = killed(directory, text.replace("SIZE", "4"))
        script.edit(text.replace("SIZE", "2"))
        outcome = script.run(4, fault_after=7 if results else 0, **allowing("data"))
        assert "from the start of the epoch's data" in outcome.output, outcome.output
        if results:
            outcome = script.run(4)
            assert "verified the resume" in outcome.output, outcome.output
        assert "epoch 1 20 True\nepoch 2 32 True" in outcome.output
        results.append(outcome.result)
    assert results[0] and results[0] == results[1]


def test_another_batch_size_for_validation_repeats_nothing(tmp_path: Path) -> None:
    text = f"""{SETUP}
validation = DataLoader(torch.ones(8, 4), 2, generator=torch.Generator())
for epoch in range(3):
    for x in loader:
        update(x)
    total = sum(x.sum() for x in validation)
finish(model)
"""
    script = killed(tmp_path, text)
    script.edit(text.replace("4), 2,", "4), 8,"))
    assert script.run(8, **allowing("data")).result == script.expected


def test_looking_for_the_batch_size_reads_no_sample(tmp_path: Path) -> None:
    text = f"""{SETUP}
import collections
class Augmented(collections.UserDict):
    def __getitem__(self, index): return self.data[index] + torch.randn(4)
for name, samples in [("train", Augmented(enumerate(torch.ones(8, 4))))] * 2:
    for x in DataLoader(samples, 4):
        update(x)
finish(model)
"""
    script = Script(tmp_path, text)
    assert script.run(8).result == script.expected
