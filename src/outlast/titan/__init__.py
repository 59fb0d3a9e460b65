"""Fault tolerance for torchtitan's trainer: `survive(trainer).train()`.

torchtitan is imported only when `survive` or `building` is first used.

Start reading at `trainer.py`, and then `session.py`.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from outlast.titan.trainer import building, survive

__all__ = ["building", "survive"]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from outlast.titan import trainer

    return getattr(trainer, name)
