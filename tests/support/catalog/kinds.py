"""The catalogs, and what each of them provides. A catalog's libraries are imported only when it is used."""

import pkgutil
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

from torch import nn

KINDS = {
    "adapter": "catalog.adapters:KIND",
    "trainer": "catalog.trainers:KIND",
    "optimizer": "catalog.optimizers:KIND",
    "scheduler": "catalog.schedulers:KIND",
    "callback": "catalog.callbacks:KIND",
    "causal": "catalog.language_models:CAUSAL",
    "masked": "catalog.language_models:MASKED",
    "seq2seq": "catalog.language_models:SEQ2SEQ",
    "image": "catalog.image_models:KIND",
    "speech": "catalog.speech_models:KIND",
    "vision-language": "catalog.vision_language_models:KIND",
}


class Observer(Protocol):
    """What a training reports to. Steps count from 1."""

    def before_batches(self) -> None: ...

    def after_batches(self) -> None: ...

    def after_step(self, step: int) -> None: ...


class Training(Protocol):
    """A short training of one entry.

    Attributes:
        model: The model.
        fault_step: The step after which the run is stopped or a group is killed. It is in the middle of an epoch, and
            follows an evaluation.
    """

    model: nn.Module
    fault_step: int

    def is_leader(self) -> bool:
        """Return whether this process writes the results."""
        ...

    def extend(self) -> None:
        """Add steps, so that the groups have time to measure their speeds and divide the work after a heal."""
        ...

    def survive(self) -> None:
        """Put the trainer under outlast, with float accumulation."""
        ...

    def train(self, observer: Observer) -> list[dict[str, Any]]:
        """Train, and return what was logged, without measurements of the host such as times."""
        ...


@dataclass(frozen=True)
class Kind:
    """One of a library's catalogs.

    Attributes:
        names: Returns the entries that the installed library has.
        build: Returns the training of an entry.
        healed: The entry that also heals on two groups.
        preload: Imports what only one entry needs, so that its runs don't each repeat that.
        fault_step: That of its trainings.
    """

    names: Callable[[], list[str]]
    build: Callable[[str], Training]
    healed: str
    preload: Callable[[str], object] = lambda name: None
    fault_step: int = 3


def load_kind(kind: str) -> Kind:
    """Import a catalog and its libraries."""
    return pkgutil.resolve_name(KINDS[kind])
