"""Warns of a training loop that outlast doesn't manage, in which every group trains a model of its own."""

from torch.optim.optimizer import register_optimizer_step_pre_hook

from outlast.api.run import Run
from outlast.log import logger
from outlast.utils.startup_notices import PLAIN_LOOP

has_warned = False
"""Whether an optimizer has taken a step before any run."""


def warn_at_plain_step(program: str) -> None:
    """Log instructions at the first optimizer step, unless a run has begun by then."""

    def check(*_: object) -> None:
        global has_warned
        if not Run.begun and not has_warned:
            has_warned = True
            logger.warning(
                f"{PLAIN_LOOP}, so each group trains its own model. Unless this is a warm-up, wrap the loop of "
                f"{program} in `with outlast.run(…) as run:`, as `outlast docs own-loop` shows. A script that imports "
                "outlast must call survive on its trainer itself"
            )

    register_optimizer_step_pre_hook(check)
