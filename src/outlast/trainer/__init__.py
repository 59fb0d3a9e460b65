"""The built-in trainer for language models, with all that only it needs. Start reading at `base.py`.

It is a client of the engine and the launcher, which don't import it. `Trainer` is imported lazily, so that this
package's config and commands load without torch.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from outlast.trainer.base import Trainer as Trainer


def __getattr__(name: str) -> object:
    if name != "Trainer":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from outlast.trainer.base import Trainer

    return Trainer
