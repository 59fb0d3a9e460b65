"""Errors and warnings for custom trainers that shadow a member of `Trainer`."""

from collections.abc import Callable
from pathlib import Path

import pytest
from tiny_runs import tiny_config, trained

from outlast.errors import ConfigError
from outlast.trainer.launching.loader import load_trainer
from outlast.trainer.reserved_names import ATTRIBUTES, METHODS, shadowing_warnings

HEADER = "from outlast.trainer import Trainer\ndef rate(step): return 0.1\nclass Mine(Trainer):\n"


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], type]:
    """Return a function that writes a trainer with the given class body to a module, and loads it."""
    monkeypatch.chdir(tmp_path)

    def write_and_load(body: str) -> type:
        name = f"mine_{abs(hash(body))}"
        (tmp_path / f"{name}.py").write_text(HEADER + body)
        return load_trainer(f"{name}:Mine")

    return write_and_load


def test_the_trainer_has_exactly_the_reserved_names(tmp_path: Path) -> None:
    """A new name on `Trainer` would clash with the subclasses that already use it, unless Python mangles it."""
    names = {name for name in dir(trained(tiny_config(tmp_path))) if not name.startswith(("__", "_Trainer__"))}
    assert names == METHODS | ATTRIBUTES | {"corpus", "samples", "validation_samples", "config_class"}


@pytest.mark.parametrize("name", ["train", "batch", "norm", "step"])
def test_assigning_a_value_to_a_method_is_rejected(load: Callable[[str], type], name: str) -> None:
    with pytest.raises(ConfigError, match=rf"sets self\.{name} \(.*\.py:5\).*choose another name"):
        load(f"  def __init__(self):\n    self.{name} = [1, 2, 3]\n")()


def test_assigning_a_function_to_a_method_or_adding_attributes_is_accepted(load: Callable[[str], type]) -> None:
    cls = load("  def __init__(self):\n    self.learning_rate = [rate][0]\n    self.noise = 3\n")
    assert shadowing_warnings(cls) == [] and cls().learning_rate(1) == 0.1


def test_overriding_a_member_that_is_not_a_hook_warns(
    load: Callable[[str], type], capsys: pytest.CaptureFixture[str]
) -> None:
    cls = load("  def norm(self, grad): return 1.0\n  def heal(self): ...\n  def __init__(self): self.units = 3\n")
    cls()
    warnings = " ".join(shadowing_warnings(cls)) + capsys.readouterr().err
    assert "Mine.norm replaces" in warnings and "sets self.units" in warnings


def test_an_override_that_calls_super_does_not_warn(load: Callable[[str], type]) -> None:
    assert shadowing_warnings(load("  def norm(self, grad): return 2 * super().norm(grad)\n")) == []
