"""A large value that a script overwrites before it reads it is neither saved nor kept alive."""

from pathlib import Path
from textwrap import indent

import pytest
from own_loops.forks import KILLED, Script

SETUP = """
import collections, weakref
model = nn.Linear(4, 1024)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
Output = collections.namedtuple("Output", "logits")

def learn(logits):
    logits.square().mean().backward()
    optimizer.step(), optimizer.zero_grad()
    stepped()
"""
LOGITS_BYTES = 256 * 1024 * 4
LOGITS = "model(torch.randn(256, 4))"
BODIES = {  # the loop's body, the code after it, and whether a checkpoint needs the logits
    "tensor": (f"logits = {LOGITS}\nlearn(logits)", "", False),
    "output": (f"output = Output({LOGITS})\nlogits = output.logits\nlearn(logits)", "", False),
    "dictionary": (f"output = {{'logits': {LOGITS}}}\nlearn(output['logits'])", "", False),
    "read first": (
        f"shift = logits.detach().mean() if step else 0\nlogits = {LOGITS}\nlearn(logits + shift)",
        "",
        True,
    ),
    "assigned in a branch": (f"if step % 4 == 0:\n    x = torch.randn(256, 1024)\nlearn({LOGITS} + x)", "", True),
    "read after the loop": (f"logits = {LOGITS}\nlearn(logits)", "print(logits.sum())", True),
    "deleted first": (f"if step:\n    del logits\nlogits = {LOGITS}\nlearn(logits)", "", True),
    "read by a function": (
        f"shift = (lambda: logits.max().item() if step else 0)()\nlogits = {LOGITS}\nlearn(logits + shift)",
        "",
        True,
    ),
    "read by a handler": (
        f"try:\n    1 / (step - 3)\n    logits = {LOGITS}\nexcept ZeroDivisionError:\n"
        f"    logits = {LOGITS} + logits.detach()\nlearn(logits)",
        "",
        True,
    ),
}


@pytest.mark.parametrize("is_in_function", [False, True])
@pytest.mark.parametrize("name", BODIES)
def test_a_checkpoint_has_only_what_is_read_again(tmp_path: Path, name: str, is_in_function: bool) -> None:
    body, end, is_needed = BODIES[name]
    loop = f"for step in range(6):\n{indent(body, '    ')}\n{end}\nfinish(model)"
    script = Script(tmp_path, SETUP + (f"def main():\n{indent(loop, '    ')}\nmain()" if is_in_function else loop))
    assert script.run(3, fault_after=6).code == KILLED
    size = sum(file.stat().st_size for file in (script.run_dir / "checkpoints").rglob("*"))
    assert (size > LOGITS_BYTES) == is_needed
    outcome = script.run(3)
    assert outcome.result == script.expected and "warning" not in outcome.output, outcome.output


def test_the_previous_logits_are_freed_when_the_script_overwrites_them(tmp_path: Path) -> None:
    """The weak reference is in a module that isn't tracked, so that it doesn't lead to them."""
    loop = f"""
sys.previous = lambda: None
for epoch in range(2):
    for step in range(5):
        logits = {LOGITS}
        assert sys.previous() is None
        sys.previous = weakref.ref(logits)
        learn(logits)
finish(model)
"""
    script = Script(tmp_path, SETUP + loop)
    outcome = script.run(2)
    assert outcome.result == script.expected, outcome.output
