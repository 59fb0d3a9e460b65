"""Fault tolerance for Hugging Face trainers: `survive(trainer).train()`. No other package of outlast imports it.

Start reading at `trainer.py`, and then `session.py`. `step/` computes a step's microbatches, `batches/` reads them, and
`subclasses/` supports the trainers of other libraries.
"""

from outlast.utils.host.os_support import require_posix

require_posix("outlast.hf")

from outlast.hf.trainer import survive  # noqa: E402

__all__ = ["survive"]
