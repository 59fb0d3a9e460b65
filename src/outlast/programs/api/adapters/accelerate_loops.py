"""What a custom loop needs if it uses an `accelerate.Accelerator`. docs/guides/huggingface.md describes such loops.

Every group is Accelerate's main process. That stays so, because scripts create and swap state under
`is_main_process`, which all groups must do alike.
"""

import functools
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Any

from outlast.errors import ConfigError
from outlast.programs.api.state.workload import CustomLoop
from outlast.utils.batch_multiplier import batch_multiplier
from outlast.utils.import_hooks import patched_when_imported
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

    accelerator.log = log
    accelerator.save_state = save_state


def _skip_used_numbers(project: Any) -> None:
    """Continue the automatic names of checkpoints after those of earlier leaders, which Accelerate would reject."""
    if project.automatic_checkpoint_naming:
        suffixes = (path.name.rpartition("_")[2] for path in Path(project.project_dir).glob("checkpoints/checkpoint_*"))
        project.iteration = max([project.iteration, *(int(suffix) + 1 for suffix in suffixes if suffix.isdecimal())])


class SharedTrigger:
    """A `MicrobatchHook` through which a microbatch's `set_trigger` reaches `check_trigger` in all groups.

    Args:
        accelerator: The Accelerator whose two methods are replaced.
        state: `run.state`, which holds a trigger until it is checked, so that a restart doesn't lose it.
        log: Receives a warning.
    """

    key = "outlast.trigger"

    def __init__(self, accelerator: Any, state: dict[str, Any], log: Callable[[str], None]) -> None:
        self._accelerator = accelerator
        self._state = state
        self._log = log
        self._record: dict[str, Any] | None = None
        accelerator.set_trigger = self._set
        accelerator.check_trigger = self._check

    def recording(self, record: dict[str, Any], slot: int) -> AbstractContextManager[None]:
        return assigned(self, "_record", record)

    def apply(self, records: Sequence[Mapping[str, Any]]) -> None:
        if any(records):
            self._state[self.key] = True

    def _set(self) -> None:
        if self._record is None:
            type(self._accelerator).set_trigger(self._accelerator)
        else:
            self._record["is_set"] = True

    def _check(self) -> bool:
        if self._record is None:
            is_set_by_update = type(self._accelerator).check_trigger(self._accelerator)
            return self._state.pop(self.key, False) or is_set_by_update
        if batch_multiplier() > 1 or self.key in self._state or self._accelerator.flag_tensor:
            self._log(
                "warning: in a microbatch, accelerator.check_trigger sees only a trigger that the same microbatch has "
                "set: call it after the loop over the microbatches"
            )
        return self._record.pop("is_set", False)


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
    with ExitStack() as stack:
        warning = functools.partial(_warning_of_calls, loop, has_accelerator=keeps_division)
        stack.enter_context(patched_when_imported("accelerate.accelerator", warning))
        steps = 1
        if module and module.GradientState._shared_state:  # shared by all accelerators, optimizers and schedulers
            state = module.GradientState()
            steps = state.num_steps
            state.sync_gradients = True
            stack.enter_context(assigned(state, "plugin_kwargs", {**state.plugin_kwargs, "num_steps": 1}))
            stack.enter_context(replaced(module.Accelerator, "accumulate", _uncounted(module.Accelerator.accumulate)))
        if steps not in (1, microbatches := loop.microbatches // batch_multiplier()):
            loop.reject_difference(
                f"the Accelerator has gradient_accumulation_steps={steps}, but the optimizer steps after "
                f"microbatches={microbatches}: {_PASS_IT}, or microbatches={steps}"
            )
        if keeps_division:
            original = module.Accelerator.gradient_accumulation_steps  # a property, which `backward` divides by
            fixed = property(lambda accelerator: steps, original.fset)
            stack.enter_context(replaced(module.Accelerator, "gradient_accumulation_steps", fixed))
        yield steps


def _uncounted(accumulate: Callable[..., AbstractContextManager[None]]) -> Callable[..., AbstractContextManager[None]]:
    """Return an `Accelerator.accumulate` that doesn't count the batches that outlast accumulates.

    The count would depend on which microbatches this process has computed. A loop that continued from it, after the run
    or after `load_state`, would make its first update in the middle of a batch.
    """

    @functools.wraps(accumulate)
    @contextmanager
    def uncounted(accelerator: Any, *models: Any) -> Iterator[None]:
        with accumulate(accelerator, *models):
            # The count is still needed if the script has set `gradient_accumulation_steps` inside the run.
            if accelerator.gradient_state.num_steps == 1:
                accelerator.step = 0
            yield

    return uncounted


@contextmanager
def _warning_of_calls(loop: CustomLoop, module: Any, has_accelerator: bool) -> Iterator[None]:
    """Context manager that warns of an Accelerator's calls that don't do what they do without outlast.

    It patches the class, because the script may not pass its instance to `outlast.run`.
    """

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

    def before_set_trigger(accelerator: Any) -> None:
        if loop.engine.sync.shares_steps and not has_accelerator:
            loop.log_once(f"warning: accelerator.set_trigger doesn't reach the other groups: {_PASS_IT}")

    checks = {
        "log": before_log,
        "save_state": lambda _: warn_unless_leader("save_state"),
        "backward": before_backward,
        "set_trigger": before_set_trigger,
    }
    with ExitStack() as stack:
        for name, check in checks.items():
            method = getattr(module.Accelerator, name)
            stack.enter_context(replaced(module.Accelerator, name, _preceded_by(check, method)))
        yield


def _preceded_by(check: Callable[[Any], None], method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def call(accelerator: Any, *args: Any, **kwargs: Any) -> Any:
        check(accelerator)
        return method(accelerator, *args, **kwargs)

    return call
