"""What a semi-synchronous run logs at its start: its memory, its outer optimizer, and unsuitable settings."""

from collections.abc import Iterator

from outlast.config import FaultToleranceSettings
from outlast.core.semisync.diloco import DiLoCo
from outlast.core.semisync.outer_schedule import OuterSchedule, automatic_schedule, is_known_poor
from outlast.core.semisync.outer_state import OuterState
from outlast.core.semisync.sparseloco import FEW_ROUNDS, SparseLoCo
from outlast.utils.messages.formatting import pluralize


def startup_lines(outer: OuterState, settings: FaultToleranceSettings) -> Iterator[str]:
    """Yield the lines to log once the run has started or resumed."""
    yield f"semi-synchronous: {_describe_memory(outer)}"
    if type(outer.method) is DiLoCo:
        yield from _describe_diloco(outer, outer.method, settings.groups)
    if isinstance(outer.method, SparseLoCo):
        yield from _describe_sparseloco(outer, settings.density)
    if settings.discards_delayed_steps:
        yield (
            f"notice: fault_tolerance.fragment_sync_delay = {settings.fragment_sync_delay} with "
            f"fragment_update_alpha = 0 discards the updates of {settings.fragment_sync_delay} of every "
            f"{settings.sync_steps} inner steps, as torchft does; set fragment_update_alpha = 0.5 to mix them in"
        )


def _describe_memory(outer: OuterState) -> str:
    """Summarize the memory that the outer weights and optimizer need per rank, in addition to the model."""
    state_bytes = sum(t.nbytes for t in outer.weights.values())
    state_bytes += sum(t.nbytes for state in outer.method_state.values() for t in state.values())
    residual_bytes = 4 * sum(map(len, outer.residuals.values()))
    exchange_bytes = 4 * max(map(outer.numel, range(len(outer.fragments))))
    where = " in host memory" if next(iter(outer.weights.values())).device != outer.device else ""
    feedback_note = f", error feedback {residual_bytes / 1e6:,.1f} MB" if residual_bytes else ""
    return (
        f"outer state {state_bytes / 1e6:,.1f} MB{where}{feedback_note}; "
        f"{exchange_bytes / 1e6:,.1f} MB more during an exchange"
    )


def _describe_diloco(outer: OuterState, method: DiLoCo, groups: int) -> Iterator[str]:
    """Yield a line that states DiLoCo's setting and its origin, and a warning if it is known to be poor."""
    setting = outer.schedule or OuterSchedule(method.lr, method.momentum)
    automatic = automatic_schedule(outer.num_rounds, groups)
    run = f"{pluralize(outer.num_rounds, 'round')} and {pluralize(groups, 'group')}"
    if outer.schedule is None:
        origin = "as configured"
        remedy = "set outer_optimizer.lr=None"
    else:
        origin = f"automatic for {run}" if setting == automatic else "stored with the run"
        remedy = "start a new run in another directory"
    yield f"outer optimizer: {setting} ({origin})"
    if is_known_poor(setting, outer.num_rounds, groups):
        yield (
            f"warning: outer {setting} amplifies updates {setting.gain:.2g} times, which usually raises the "
            f"final loss with {run}; {remedy} to get the automatic setting: {automatic}"
        )


def _describe_sparseloco(outer: OuterState, density: float) -> Iterator[str]:
    """Yield a line with SparseLoCo's settings and update size, and a warning if the run is too short for it."""
    segments = [segment for i in range(len(outer.fragments)) for segment in outer.segments(i, is_gathered=True)]
    num_bytes = sum(codec.num_bytes(numel) for numel, codec in segments)
    num_parameters = max(sum(numel for numel, _ in segments), 1)
    yield f"outer optimizer: {outer.method}; {num_bytes / num_parameters:.2g} bytes per parameter"
    if outer.num_rounds <= FEW_ROUNDS:
        yield (
            f"warning: SparseLoCo sends {density:.1%} of each matrix per round, so a run of only "
            f"{outer.num_rounds} rounds usually ends with a higher loss; lower sync_steps, or use diloco"
        )
