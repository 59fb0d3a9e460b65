"""Whether a store marks its run as finished. That outlasts the run's checkpoints, which a user may delete."""

from collections.abc import Collection, Iterable

from outlast.events.rollback_log import Rollback
from outlast.state.outputs.index import OutputIndex, pending_rollbacks
from outlast.state.outputs.selection import FINISHED
from outlast.state.storage.checkpoint_store import CheckpointStore
from outlast.state.storage.remote_fs import RemoteFS


def finished_step(outputs: Iterable[str], checkpoint_steps: Collection[int]) -> int | None:
    """Return the step at which a run has finished, given its outputs' names. A later checkpoint has reopened it."""
    marked = (name.removeprefix(FINISHED) for name in outputs if name.startswith(FINISHED))
    step = max((int(each) for each in marked if each.isdecimal()), default=-1)
    return step if step >= max(checkpoint_steps, default=0) else None


def read_finished_step(store: str, checkpoint_steps: Collection[int], rollbacks: Collection[Rollback]) -> int | None:
    """Return a store's `finished_step`, unless a rollback has withdrawn it. The driver's errors propagate."""
    markers = {*RemoteFS(f"{store}/outputs").files(FINISHED)}
    if markers and (pending := pending_rollbacks(store, rollbacks)):
        markers -= OutputIndex.read(store).discarded(markers, pending, checkpoint_steps).keys()
    return finished_step(markers, checkpoint_steps)


def is_finished(address: str) -> bool:
    """Return whether a launch has completed the run in a store. The driver's errors propagate."""
    store = CheckpointStore(address)
    return read_finished_step(store.address, store.valid_steps(), store.rollbacks()) is not None
