"""A mixin overrides the methods of an object whatever the layout of its class."""

import abc
import dataclasses
from typing import ClassVar, Generic, TypeVar

import pytest

from outlast.frameworks.mixins import mix_in, original_class, without_mixin


class Trainer:
    def train(self):
        return ["trainer"]


class Mixin(Trainer):
    def train(self):
        return ["mixin", *super().train()]


class AbstractFirst(abc.ABC, Trainer):
    pass


class GenericFirst(Generic[TypeVar("T")], Trainer):  # noqa: UP046 - `Generic` must be the first base
    pass


class Slotted(Trainer):
    __slots__ = ("rate",)


@dataclasses.dataclass(frozen=True)
class Frozen(Trainer):
    rate: float = 0.1


class Registry(type):
    names: ClassVar[set] = set()

    def __new__(cls, name, bases, namespace):
        assert name not in cls.names
        cls.names.add(name)
        return super().__new__(cls, name, bases, namespace)


class Registered(Trainer, metaclass=Registry):
    pass


class Named(Trainer):
    def __init_subclass__(cls, name):
        cls.name = name


class WithKeyword(Named, name="mine"):
    pass


class Overriding(AbstractFirst):
    def train(self):
        return super().train()


@pytest.mark.parametrize(
    "kind", [Trainer, AbstractFirst, GenericFirst, Slotted, Frozen, Registered, WithKeyword, Overriding]
)
def test_the_mixin_comes_before_the_class(kind):
    members = {*vars(kind)}
    mix_in(trainer := kind(), Mixin)
    assert trainer.train() == ["mixin", "trainer"] and without_mixin(trainer).train() == ["trainer"]
    assert isinstance(trainer, kind) and type(trainer).__name__ == kind.__name__ and original_class(trainer) is kind
    assert {*vars(kind)} == members


def test_the_bases_of_the_mixin_come_before_the_class_too():
    class DerivedMixin(Mixin):
        pass

    class Subclass(Trainer):
        def train(self):
            return ["subclass", *super().train()]

    mix_in(trainer := Subclass(), DerivedMixin)
    assert trainer.train() == ["mixin", "subclass", "trainer"] and original_class(trainer) is Subclass
