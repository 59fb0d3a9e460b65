"""What a custom loop needs if it uses an `accelerate.Accelerator`. docs/accelerate.md describes such loops.

Every group is Accelerate's main process. That stays so, because scripts create and swap state under
`is_main_process`, which all groups must do alike.
"""

import functools
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from outlast.api.workload import CustomLoop
from outlast.errors import ConfigError
from outlast.utils.batch_multiplier import batch_multiplier
from outlast.utils.patching import assigned, replaced

_PASS_IT = "pass accelerator=accelerator to outlast.run"


def accumulation_steps(accelerator: Any, microbatches: int | None) -> int:
    """Return the number of batches that an Accelerator accumulates. `microbatches` is the script's own argument.

    Raises:
        ConfigError: The object isn't an Accelerator, or the two numbers contradict each other.
    """
    module = sys.modules.get("accelerate.accelerator")
    if module is None or not isinstance(accelerator, module.Accelerator):
        raise ConfigError(
            f"outlast.run(…, accelerator=…) got a {type(accelerator).__name__}: expected an accelerate.Accelerator"
        )
    steps = accelerator.gradient_accumulation_steps
    if steps != 1 and microbatches not in (None, steps):
        raise ConfigError(
            f"outlast.run(microbatches={microbatches}), but the Accelerator has gradient_accumulation_steps={steps}: "
            "expected the same number; omit microbatches"
        )
    return steps


def with_scaler(objects: tuple[Any, ...], accelerator: Any) -> tuple[Any, ...]:
    """Return the stateful objects with an Accelerator's `GradScaler`, if it has one that they lack."""
    scaler = accelerator.scaler
    return objects if scaler is None or any(each is scaler for each in objects) else (*objects, scaler)


def restrict_to_leader(accelerator: Any, is_leader_group: Callable[[], bool]) -> None:
    """Make an Accelerator's `log` and `save_state` do nothing in the other groups, also after the run."""

    def log(*args: Any, **kwargs: Any) -> None:
        if is_leader_group():
            type(accelerator).log(accelerator, *args, **kwargs)

    def save_state(output_dir: str | None = None, *args: Any, **kwargs: Any) -> Any:
        if not is_leader_group():
            return output_dir
        _skip_used_numbers(accelerator.project_configuration)
        return type(accelerator).save_state(accelerator, output_dir, *args, **kwargs)

    accelerator.log, accelerator.save_state = log, save_state


def _skip_used_numbers(project: Any) -> None:
    """Continue the automatic names of checkpoints after those of earlier leaders, which Accelerate would reject."""
    if project.automatic_checkpoint_naming:
        suffixes = (path.name.rpartition("_")[2] for path in Path(project.project_dir).glob("checkpoints/checkpoint_*"))
        project.iteration = max([project.iteration, *(int(suffix) + 1 for suffix in suffixes if suffix.isdecimal())])


@contextmanager
def adapting(loop: CustomLoop, keeps_division: bool) -> Iterator[int]:
    """Context manager for a run that leaves the accumulation to outlast, and warns where the loop then differs.

    It sets the number of accumulated batches to 1 in the state that all Accelerators share, and gives the original
    number. Otherwise `accumulate` would make optimizers and schedulers skip their step depending on how many
    microbatches this process has computed.

    Args:
        loop: The run's loop.
        keeps_division: Whether `backward` still divides each loss by the original number, so that float16 gradients
            overflow in the same steps as without outlast. If not, the run must divide the gradients.
    """
    module: Any = sys.modules.get("accelerate.accelerator")
    if module is None:
        yield 1
        return
    with ExitStack() as stack:
        _warn_of_calls(module.Accelerator, loop, stack)
        steps = 1
        if module.GradientState._shared_state:  # shared by all accelerators, optimizers and schedulers of the process
            state = module.GradientState()
            steps, state.sync_gradients = state.num_steps, True
            stack.enter_context(assigned(state, "plugin_kwargs", {**state.plugin_kwargs, "num_steps": 1}))
        if steps not in (1, microbatches := loop.microbatches // batch_multiplier()):
            loop.log_once(
                f"warning: the Accelerator has gradient_accumulation_steps={steps}, but the optimizer steps after "
                f"microbatches={microbatches}: {_PASS_IT}, or microbatches={steps}"
            )
        if keeps_division:
            original = module.Accelerator.gradient_accumulation_steps  # a property, which `backward` divides by
            fixed = property(lambda accelerator: steps, original.fset)
            stack.enter_context(replaced(module.Accelerator, "gradient_accumulation_steps", fixed))
        yield steps


def _warn_of_calls(accelerator_class: type, loop: CustomLoop, stack: ExitStack) -> None:
    """Warn of calls that don't do what they do without outlast, until `stack` closes."""

    def before_log(accelerator: Any) -> None:
        if accelerator.trackers:
            warn_unless_leader("log")

    def warn_unless_leader(name: str) -> None:
        if not loop.engine.is_leader():
            loop.log_once(
                f"warning: every group calls accelerator.{name}, because accelerator.is_main_process is true in each: "
                f"{_PASS_IT}, or call it only if run.is_leader"
            )

    def before_backward(accelerator: Any) -> None:
        if (steps := accelerator.gradient_state.num_steps) != 1:
            loop.log_once(
                f"warning: an Accelerator got gradient_accumulation_steps={steps} inside the run, so it skips updates "
                f"by this group's count of microbatches: create it above the run and {_PASS_IT}, or use microbatches="
            )

    checks = {"log": before_log, "save_state": lambda _: warn_unless_leader("save_state"), "backward": before_backward}
    for name, check in checks.items():
        stack.enter_context(replaced(accelerator_class, name, _preceded_by(check, getattr(accelerator_class, name))))


def _preceded_by(check: Callable[[Any], None], method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def call(accelerator: Any, *args: Any, **kwargs: Any) -> Any:
        check(accelerator)
        return method(accelerator, *args, **kwargs)

    return call
