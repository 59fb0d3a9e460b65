"""`load_config` builds a subclass of `Config` as tyro does."""

import enum
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import tyro

from outlast.errors import ConfigError
from outlast.trainer.config import Config, Model, load_config


class Color(enum.Enum):
    RED = 1
    BLUE = 2


@dataclass(frozen=True)
class Extra:
    color: Color = Color.RED
    path: Path = Path()
    sizes: tuple[int, ...] = ()
    betas: tuple[float, float] = (0.0, 0.0)
    names: list[str] = field(default_factory=list)
    tags: tuple[str, ...] | None = None
    nested: Model = field(default_factory=Model)
    dim: int = 1
    hidden: int | None = None
    derived: int = field(default=0, init=False)

    def __post_init__(self) -> None:
        vars(self).update(hidden=self.hidden or 4 * self.dim, derived=self.dim)


@dataclass(frozen=True, kw_only=True)
class Added:
    required: int
    extra: Extra = field(default_factory=Extra)
    preset: Model = field(default_factory=lambda: Model(dim=8))


@dataclass(frozen=True)
class Extended(Config, Added):
    pass


def test_types_and_derived_fields_are_those_of_tyro() -> None:
    line = (
        "--required 1 --extra.color BLUE --extra.path a/b --extra.sizes 1 2 --extra.betas 0.9 1 --extra.names a,b "
        "--extra.tags c --extra.dim 3 --preset.flavor demo"
    )
    found = load_config(None, line.split(), Extended, check=False)
    assert Added(required=found.required, extra=found.extra, preset=found.preset) == tyro.cli(Added, args=line.split())
    assert found.extra.hidden == 12


@pytest.mark.parametrize(("args", "name"), [([], "required"), (["--required=1", "--extra.betas=1"], "extra.betas")])
def test_a_missing_or_invalid_value_is_rejected(args: list[str], name: str) -> None:
    with pytest.raises(ConfigError, match=name):
        load_config(None, args, Extended)
