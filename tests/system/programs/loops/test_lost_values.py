"""What a launch does if its script has a value that can't be stored."""

import re
import shutil
from pathlib import Path

import pytest
from cases import in_release
from own_loops.forks import Script

from outlast.core.events import read_events
from outlast.core.events.resume_checks import CheckedResume, describe_resumes
from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED
from tests.system.programs.loops.test_launch import SETUP, launch, plain_result, write

NATIVE = """
class Native:
    def __init__(self, n): self.n = n
    def __del__(self): pass  # so that it can't be stored
"""
LATE = """
best, total = Native(0), 0
for epoch in range(3):
    for i, x in enumerate(loader):
        update(x)
        total += 1
        if (epoch, i) == (1, 2):
            best = Native(1)
        fault((epoch, i) == (2, 1), number=signal.SIGTERM)
    with open("log", "a") as log:
        print(epoch, open("last").read() if epoch else "", file=log)
    with open("last", "w") as last:
        last.write(str(total))
finish(model, best.n, open("log").read())
"""


@pytest.mark.parametrize("host", ["new", *in_release("host")])
def test_a_resume_returns_to_the_last_complete_checkpoint_and_its_files(tmp_path: Path, host: str) -> None:
    write(tmp_path, NATIVE + LATE)
    options = (f"--checkpoint.store={tmp_path / 'store'}", "--checkpoint.keep_latest_k=1")
    code, out = launch(tmp_path, *options)
    assert code == EXIT_STOPPED and out.count("warning") == 1 and "A restart returns to step 8" in out, out
    assert "also saving" not in out
    logs = "".join(log.read_text() for log in (tmp_path / "host" / "run" / "logs").rglob("*.log"))
    assert re.search("also saving .*; see `outlast docs any-script`", logs), logs
    if host == "new":
        shutil.rmtree(tmp_path / "host")
    code, out = launch(tmp_path, *options, host=host)
    assert code == EXIT_OK and "skipping the incomplete checkpoint of step 14" in out, out
    assert "resumed from step 8" in out
    assert (tmp_path / host / "result").read_text() == plain_result(tmp_path)


def test_the_flag_lets_a_value_start_afresh_at_every_resume(tmp_path: Path) -> None:
    loop = "scale = Native(1)\nfor step in range(12):\n    update(torch.randn(4, 4) * scale.n)\n    stepped()\n"
    loop += "    if step % 3 == 0:\n        scale = Native(scale.n * 2)\nfinish(model)"
    script = Script(tmp_path, SETUP + NATIVE + loop)
    outcome = script.run(3)
    assert outcome.code == EXIT_REFUSED and "scale (holds an object of type Native)" in outcome.output
    assert (
        script.run(3, fault_after=5, stops=True, **{"checkpoint.allow_change": ("lost_values",)}).code == EXIT_STOPPED
    )
    outcome = script.run(3)
    assert outcome.code == EXIT_OK and "not bitwise" in outcome.output, outcome.output


def test_an_object_that_the_start_of_each_epoch_makes_is_no_loss(tmp_path: Path) -> None:
    loop = """
meter = Native(0)
for epoch in range(3):
    meter = Native(1)
    for x in loader:
        update(x * meter.n)
        meter.n += 1
        stepped()
finish(model, meter.n)
"""
    script = Script(tmp_path, SETUP + NATIVE + loop)
    outcomes = [script.run(fault_after=4), script.run(fault_after=6, stops=True), script.run()]
    assert outcomes[-1].result == script.expected, outcomes
    assert not any("warning" in each.output or "skipping" in each.output for each in outcomes), outcomes


def test_a_cycle_whose_random_batches_cannot_be_made_again_is_lost(tmp_path: Path) -> None:
    loop = "batches = itertools.cycle(DataLoader(Noisy(4 * 270), 4))\nfor step in range(280):\n"
    outcome = Script(tmp_path, f"{SETUP}{loop}    update(next(batches))\nfinish(model)").run(275)
    assert outcome.code == EXIT_REFUSED and "the DataLoader of Noisy" in outcome.output, outcome.output


def test_a_later_resume_on_another_host_does_not_call_the_run_bitwise(tmp_path: Path) -> None:
    loop = "scale = 1\nfor step in range(12):\n    update(torch.randn(4, 4) * scale)\n    stepped()\nfinish(model)"
    script = Script(tmp_path, SETUP + loop)
    script.run(3, fault_after=6)
    script.edit(SETUP + loop.replace("scale = 1", "scale = 2"))
    script.run(3, fault_after=6, **{"checkpoint.allow_change": ("computation",)})
    shutil.rmtree(script.run_dir / "events")
    assert "verified the resume" in script.run(3).output
    assert describe_resumes(resume_checks(script.run_dir)).startswith("continued, but not bitwise, since step 4")


def resume_checks(run_dir: Path) -> list[CheckedResume]:
    events = [event for event in read_events(run_dir) if event["kind"] == "resume_check"]
    return [CheckedResume(*(event[field] for field in CheckedResume._fields)) for event in events]


LAZY_PACKAGE = """
import importlib, types

class Lazy(types.ModuleType):
    def __getattr__(self, name):
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(importlib.import_module(self.__name__), name)

scales = Lazy("helpers.scales")
"""


def test_a_module_that_replaces_its_stand_in_is_no_loss(tmp_path: Path) -> None:
    (tmp_path / "helpers").mkdir()
    (tmp_path / "helpers" / "__init__.py").write_text(LAZY_PACKAGE)
    (tmp_path / "helpers" / "scales.py").write_text("def halve(x):\n    return x / 2\n")
    loop = "from helpers import scales\nfor step in range(12):\n    update(scales.halve(torch.randn(4, 4)))\n"
    script = Script(tmp_path, f"{SETUP}{loop}    stepped()\nfinish(model)")
    outcomes = [script.run(3, fault_after=5), script.run(3)]
    assert outcomes[-1].result == script.expected and all("warning" not in each.output for each in outcomes), outcomes


VIEWS = """
class Columns(Noisy):
    def __init__(self):
        super().__init__(24)
        self.views, self.viewed = {}, None
    def __getitem__(self, i):
        if self.viewed is not self.rows:
            self.views, self.viewed = {}, self.rows
        if i % 12 not in self.views:
            self.views[i % 12] = Native(i % 12)
        return self.rows[i] * self.views[i % 12].n

loader = DataLoader(Columns(), 4, shuffle=True)
for epoch in range(3):
    for x in loader:
        update(x)
        stepped()
finish(model)
"""


def test_a_datasets_cache_of_native_objects_is_no_loss(tmp_path: Path) -> None:
    script = Script(tmp_path, SETUP + NATIVE + VIEWS)
    outcomes = [script.run(2, fault_after=3), script.run(2, fault_after=5), script.run(2)]
    assert outcomes[-1].result == script.expected and all("warning" not in each.output for each in outcomes), outcomes
