"""Chooses the engine's coordinator and synchronization strategy from the config."""

from collections.abc import Callable, Mapping

from torch import Tensor, nn

from outlast.config.context.launch_context import launch_context
from outlast.core.engine.engine import Engine
from outlast.core.engine.interfaces import Coordinator, SyncStrategy
from outlast.core.engine.local_coordinator import LocalCoordinator
from outlast.core.engine.synchronous import Synchronous
from outlast.programs.effects.buffers.recorder import running_statistics


def make_coordinator(engine: Engine) -> Coordinator:
    """Return the replicated coordinator if fault tolerance is enabled, and the local one otherwise."""
    if launch_context.make_coordinator:
        return launch_context.make_coordinator(engine)
    if not engine.config.fault_tolerance.enable:
        return LocalCoordinator(engine)
    from outlast.core.replication.coordinator import ReplicatedCoordinator  # gRPC is slow to import

    return ReplicatedCoordinator(engine)


def make_strategy(
    engine: Engine,
    model: nn.Module,
    trained: Callable[[], Mapping[str, Tensor]] = dict,
    modules: Mapping[str, nn.Module] | None = None,
) -> SyncStrategy:
    """Return the strategy that `fault_tolerance.semi_sync_method` selects.

    Args:
        engine: The engine, with its workload attached.
        model: The model, parallelized and with its initial weights.
        trained: Returns all trained parameters by name, if some may lie outside the model.
        modules: The script's modules by name, if it may train others than the model.
    """
    if not engine.config.fault_tolerance.semi_sync_method:
        return Synchronous(engine)
    from outlast.core.semisync.outer_state import OuterState  # a synchronous rank never loads this package
    from outlast.core.semisync.strategy import SemiSync

    parameters = trained()
    roots = {key: m for key, m in (modules or {}).items() if any(name.startswith(f"{key}.") for name in parameters)}
    return SemiSync(engine, OuterState(model, engine.config, engine.ranks, parameters, running_statistics(roots)))
