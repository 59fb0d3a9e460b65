"""What a `Trainer`'s loop and the script see under `--data-parallel`: one rank's accumulation steps and batches."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

from transformers.trainer_utils import has_length

from outlast.hf.subclasses.trl import generates_completions
from outlast.programs.api.checks.collectives import warn_of_difference
from outlast.utils.patching import assigned


@dataclass(frozen=True)
class RankView:
    """Converts between the run's counts of batches and those of the trainer's loop.

    Attributes:
        trainer: The trainer that was passed to `survive`.
        num_ranks: The number of the run's batches that each batch of the loop stands for. It is 1 if the loop counts
            them all, as in semi-synchronous training.
    """

    trainer: Any
    num_ranks: int

    def count(self, num_batches: int) -> int:
        """Return how many of some consecutive batches the first rank gets."""
        return -(-num_batches // self.num_ranks)

    def loader(self, loader: Any) -> Any:
        """Return a loader whose length is the first rank's."""
        return _RankLoader(loader, self) if self.num_ranks > 1 and has_length(loader) else loader

    def counting_all_ranks(self) -> AbstractContextManager[None]:
        """Return a context manager in which the trainer accumulates the batches of all ranks, as one process would."""
        args = self.trainer.args
        return assigned(args, "gradient_accumulation_steps", args.gradient_accumulation_steps * self.num_ranks)

    def generating(self) -> AbstractContextManager[None]:
        """Return `counting_all_ranks` for a trainer that buffers completions, because it has those of all ranks."""
        return self.counting_all_ranks() if generates_completions(self.trainer) else nullcontext()


class _RankLoader:
    """Stands for a loader in everything but its length, which programs divide by `gradient_accumulation_steps`.

    It still yields all batches, because no collective would add the results of other ranks to those of a loop over it.
    """

    _loader: Any
    _view: RankView

    def __init__(self, loader: Any, view: RankView) -> None:
        vars(self).update(_loader=loader, _view=view)

    def __len__(self) -> int:
        loader = self._loader
        view = self._view
        drops_last = getattr(getattr(loader, "batch_sampler", loader), "drop_last", False)
        return len(loader) // view.num_ranks if drops_last else view.count(len(loader))

    def __iter__(self) -> Iterator[Any]:
        length = len(self)
        for index, batch in enumerate(self._loader):
            if index == length:
                warn_of_difference(
                    "the script's own loop over the training loader gets the batches of all ranks, whereas len(loader) "
                    f"is one rank's {length}: to average over that loop, count its batches"
                )
            yield batch

    @property
    def __class__(self) -> type:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self._loader.__class__

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._loader, name, value)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._loader.__reduce_ex__(protocol)
