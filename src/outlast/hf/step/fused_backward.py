"""Optimizers that update the weights during backward: LOMO and the layerwise ones. They leave no gradient to share."""

from collections.abc import Mapping
from typing import Any

from outlast.config.context import remedies
from outlast.config.context.launch_context import launch_context
from outlast.errors import ConfigError
from outlast.frameworks.rejection import reject_undividable
from outlast.utils.messages.log import logger


def optimizer_name(args: Any) -> str:
    """Return the optimizer's name if it updates weights during backward (LOMO, layerwise), else an empty string."""
    name = getattr(args.optim, "value", args.optim)
    return name if name.endswith(("lomo", "_layerwise")) else ""


def check_start(trainer: Any, options: Mapping[str, Any]) -> None:
    """Reject an optimizer that updates weights during backward, except in one process with `survive(check=False)`."""
    is_allowed = launch_context.num_groups <= 1 and trainer.args.world_size == 1 and not options.get("check", True)
    if (name := optimizer_name(trainer.args)) and not is_allowed:
        reject_undividable(
            f"survive({type(trainer).__name__}): optim={name!r} updates the weights during backward: expected an "
            f"optimizer that does so in step(), or one process and {remedies.option('check', False)}"
        )


def check_resume(args: Any, step: int) -> None:
    """Reject a resume with an optimizer that updates during backward and has state. In a new run, warn of that."""
    if (name := optimizer_name(args)) in ("", "lomo"):
        return
    problem = f"optim={name!r} keeps its state outside state_dict(), so the run can't resume"
    if step:
        raise ConfigError(
            f"{problem} from step {step}: start over in another output_dir, with an optimizer that updates in step()"
        )
    logger.warning(f"warning: {problem} after a fault: use an optimizer that updates in step()")
