"""Fault tolerance for Lightning's Trainer: `survive(trainer).fit(module)`. No other package of outlast imports it.

Start reading at `trainer.py`, and then `fit_loop.py` and `session.py`. `step/` computes a step's batches, `ranks/`
stands in for DDP's ranks, `data/` reads the batches, and `logs/` has the loggers and checkpoint callbacks.
"""

from outlast.utils.host.os_support import require_posix

require_posix("outlast.lightning")

from outlast.lightning.trainer import survive  # noqa: E402

__all__ = ["survive"]
