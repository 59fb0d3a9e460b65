"""Chooses the engine's coordinator and synchronization strategy from the config."""

from collections.abc import Callable, Mapping

from torch import Tensor, nn

from outlast.core.engine.engine import Engine
from outlast.core.engine.interfaces import Coordinator, SyncStrategy
from outlast.core.engine.local_coordinator import LocalCoordinator
from outlast.core.engine.synchronous import Synchronous


def make_coordinator(engine: Engine) -> Coordinator:
    """Return the replicated coordinator if fault tolerance is enabled, and the local one otherwise."""
    if not engine.config.fault_tolerance.enable:
        return LocalCoordinator(engine)
    from outlast.core.replication.coordinator import ReplicatedCoordinator  # gRPC is slow to import

    return ReplicatedCoordinator(engine)


def make_strategy(
    engine: Engine,
    model: nn.Module,
    trained: Callable[[], Mapping[str, Tensor]] = dict,
    statistics: Callable[[], Mapping[str, Tensor]] = dict,
) -> SyncStrategy:
    """Return the strategy that `fault_tolerance.semi_sync_method` selects.

    Args:
        engine: The engine, with its workload attached.
        model: The model, parallelized and with its initial weights.
        trained: Returns all trained parameters by name, if some may lie outside the model.
        statistics: Returns the running statistics of the script's trained modules by name, which the groups average.
    """
    if not engine.config.fault_tolerance.semi_sync_method:
        return Synchronous(engine)
    from outlast.core.semisync.outer_state import OuterState  # a synchronous rank never loads this package
    from outlast.core.semisync.strategy import SemiSync

    return SemiSync(engine, OuterState(model, engine.config, engine.ranks, trained(), statistics()))
