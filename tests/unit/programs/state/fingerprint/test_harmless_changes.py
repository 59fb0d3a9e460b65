"""A resume is rejected only for a difference that can change the training."""

import dataclasses
import json
import os
import random
import signal
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import outlast
from outlast.core.run_dir.run_identity import NOTES, differences, shared_entries
from outlast.errors import EXIT_REFUSED, EXIT_STOPPED
from outlast.programs.state.fingerprint.dataset import digest_datasets
from outlast.programs.state.fingerprint.defaults import SettingsOf
from outlast.programs.state.fingerprint.entries import FingerprintEntries
from outlast.programs.state.fingerprint.harmless_changes import adopted, harmless_differences
from tests.unit.programs.state.fingerprint.test_fingerprint import build, fingerprint
from tests.unit.utils.messages.test_credentials import no_known_secrets  # noqa: F401

DEFAULTS = [None, False, True, 0, 0.5, "linear", (), ("q", "v")]
DIRECTORIES = ["data", "my data", "./other/place", "{root}/data", "{root}/my data/v 2"]


@dataclasses.dataclass
class Program:
    """A script's settings and data. Each of `fields` is a default and a value."""

    fields: dict[str, tuple[Any, Any]]
    names: list[str]
    directory: str
    files: list[str]
    sizes: list[int] = dataclasses.field(default_factory=lambda: [1, 2])
    stages: int = 1

    @classmethod
    def draw(cls, rng: random.Random) -> "Program":
        fields = {f"option{i}": (rng.choice(DEFAULTS), rng.choice(DEFAULTS)) for i in range(4)}
        names = [f"blocks.{i}.attention" for i in range(rng.choice([2, 30]))]
        return cls(fields, names, rng.choice(DIRECTORIES), [f"{rng.choice(['a', 'a b'])}{i}.png" for i in range(5)])

    def fingerprint(self, root: Path) -> dict[str, Any]:
        kind = dataclasses.make_dataclass("Config", [(name, Any, pair[0]) for name, pair in self.fields.items()])
        directory = self.directory.format(root=root)
        (root / directory).mkdir(parents=True, exist_ok=True)
        config = kind(*(value for _, value in self.fields.values()))
        stages = {f"stage{i}": kind() for i in range(self.stages)}
        settings = {
            "config": config,
            "names": self.names,
            "sizes": self.sizes,
            "source": f"{directory}/",
            "all": stages,
        }
        samples = [{"image": f"{directory}/{name}"} for name in self.files]
        entries = FingerprintEntries({"the first batch": samples[:2]}, settings, digest_datasets([samples]))
        return json.loads(json.dumps(fingerprint([*build(), entries])))


def with_field(program: Program, default: Any, value: Any, name: str = "added") -> Program:
    return dataclasses.replace(program, fields=program.fields | {name: (default, value)})


HARMLESS = {
    "a new field with its default": lambda p, rng: with_field(p, *[rng.choice(DEFAULTS)] * 2),
    "names in another order": lambda p, rng: dataclasses.replace(p, names=p.names[::-1]),
    "moved data": lambda p, rng: dataclasses.replace(p, directory=rng.choice(sorted({*DIRECTORIES} - {p.directory}))),
}
HARMFUL = {
    "a new field with another value": lambda p, rng: with_field(p, rng.choice(DEFAULTS), 3),
    "another value": lambda p, rng: with_field(p, p.fields["option0"][0], 7, "option0"),
    "another default": lambda p, rng: with_field(p, 7, 7, "option0"),
    "a path instead of a value": lambda p, rng: with_field(p, p.fields["option0"][0], "/weights.pt", "option0"),
    "an object instead of a value": lambda p, rng: with_field(p, p.fields["option0"][0], {"a": None}, "option0"),
    "another name": lambda p, rng: dataclasses.replace(p, names=["head", *p.names[1:]]),
    "a repeated name": lambda p, rng: dataclasses.replace(p, names=[*p.names, p.names[0]]),
    "numbers in another order": lambda p, rng: dataclasses.replace(p, sizes=p.sizes[::-1]),
    "another file": lambda p, rng: dataclasses.replace(p, files=[*p.files[:-1], "other.png"]),
    "samples in another order": lambda p, rng: dataclasses.replace(p, files=p.files[::-1]),
    "a further stage with defaults": lambda p, rng: dataclasses.replace(p, stages=2),
}


def after_adoption(stored: dict[str, Any], current: dict[str, Any]) -> dict[str, Any]:
    return adopted(stored, current, harmless_differences(stored, current))


@pytest.mark.parametrize("seed", range(12))
def test_only_harmless_changes_are_adopted_in_either_direction(tmp_path, monkeypatch, seed):
    monkeypatch.chdir(tmp_path)
    rng = random.Random(seed)
    first = changed = Program.draw(rng)
    for name in rng.sample(sorted(HARMLESS), rng.randint(1, 3)):
        changed = HARMLESS[name](changed, rng)
    one, other = first.fingerprint(tmp_path), changed.fingerprint(tmp_path)
    for stored, current in ((one, other), (other, one)):
        assert shared_entries(after_adoption(stored, current)) == shared_entries(stored)
        assert shared_entries(after_adoption(after_adoption(stored, current), current)) == shared_entries(stored)
    for name, change in HARMFUL.items():
        other = change(changed, rng).fingerprint(tmp_path)
        assert differences(one, after_adoption(one, other)) and differences(other, after_adoption(other, one)), name


def test_a_run_without_notes_is_accepted():
    current = fingerprint(build())
    earlier = {key: value for key, value in current.items() if key != NOTES}
    assert not differences(earlier, current) and shared_entries(earlier) == shared_entries(current)


class Net(nn.Linear):
    def __init__(self, names: list[str], weights: torch.Tensor | None = None) -> None:
        super().__init__(4, 1)
        self.names, self.weights = names, weights


def test_a_layers_tensor_that_becomes_none_is_no_new_field():
    stored, current = (fingerprint([Net([], weights)]) for weights in (torch.ones(1), None))
    assert "Net.weights" in differences(stored, after_adoption(stored, current))


def with_settings(settings: Any) -> dict[str, Any]:
    return json.loads(json.dumps(fingerprint([*build(), FingerprintEntries({}, {"trainer": settings})])))


class Clipping:
    def __init__(self, clip_value: float | None = 1.0) -> None:
        self.steps, self.clip_value = 3, clip_value

    def settings(self) -> SettingsOf:
        return SettingsOf(self, {name: value for name, value in vars(self).items() if value}, vars(self))


def test_an_attribute_whose_value_had_no_entry_is_no_new_field():
    off, default = (with_settings(each.settings()) for each in (Clipping(None), Clipping()))
    assert differences(off, after_adoption(off, default)) and differences(default, after_adoption(default, off))
    absent = with_settings({"steps": 3})
    assert not differences(absent, after_adoption(absent, default))


@pytest.mark.usefixtures("no_known_secrets")
def test_a_new_token_excuses_no_other_change_in_its_entry():
    token, large = "hf_Abc1234", {f"option{i}": i for i in range(300)}
    for one, other, is_harmless in [
        ({"hf_token": None}, {"hf_token": token}, True),
        (large | {"hf_token": None}, large | {"hf_token": token, "option0": 7}, False),
        ({"flags": ["slow"]}, {"flags": ["fast", token]}, False),
    ]:
        for stored, current in permutations(map(with_settings, (one, other))):
            assert bool(differences(stored, after_adoption(stored, current))) != is_harmless


def train(run_dir: Path, names: list[str], stop: int = 0, uses_order: bool = False, **options: Any) -> list[Any]:
    torch.manual_seed(0)
    model, data = Net(names), [torch.randn(2, 4) for _ in range(4)]
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with outlast.run(str(run_dir), model, optimizer, data=data, steps=4, **options) as run:
        for step in run:
            for x in step:
                (model(x) - uses_order * names.index("a")).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            if step == stop:
                os.kill(os.getpid(), signal.SIGTERM)
    return model.weight.tolist()


def stop_after_step_2(run_dir: Path, **options: Any) -> None:
    with pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
        train(run_dir, ["a", "b"], stop=2, **options)


def test_a_reproduced_loss_makes_it_a_notice_on_a_new_host(tmp_path, capsys):
    expected, store = train(tmp_path / "undisturbed", ["a", "b"]), str(tmp_path / "store")
    stop_after_step_2(tmp_path / "first", store=store)
    assert train(tmp_path / "second", ["b", "a"], store=store) == expected
    out = capsys.readouterr().out
    assert out.count("notice: the run was trained with Net.names = ['a', 'b']") == 1 and "warning" not in out
    assert train(tmp_path / "second", ["b", "a"], store=store) == expected
    assert "warning: the run was trained with Net.names" in capsys.readouterr().out, "the finished run has no next loss"


def test_without_a_verified_loss_it_is_a_warning(tmp_path, capsys):
    stop_after_step_2(tmp_path, check=False)
    train(tmp_path, ["b", "a"], check=False)
    assert capsys.readouterr().out.count("warning: the run was trained with Net.names") == 1


def test_another_loss_is_rejected_with_the_name_of_the_difference(tmp_path, capsys):
    stop_after_step_2(tmp_path, uses_order=True)
    with pytest.raises(SystemExit, match=str(EXIT_REFUSED)):
        train(tmp_path, ["b", "a"], uses_order=True)
    assert "The run was trained with Net.names" in capsys.readouterr().err
