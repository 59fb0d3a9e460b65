"""Whether a store marks its run as finished, and whether a later launch differs from the one that finished it.

The mark outlasts the run's checkpoints, which a user may delete.
"""

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress

from outlast.config.rank_plan import RankPlan
from outlast.events.rollback_log import Rollback
from outlast.state.outputs.index import OutputIndex, pending_rollbacks
from outlast.state.outputs.names import FINISHED
from outlast.state.storage.checkpoint_store import CheckpointStore
from outlast.state.storage.remote_fs import RemoteFS
from outlast.state.storage.script_arguments import changed_arguments
from outlast.state.storage.script_sources import edited_sources, read_sources, relative_source_hashes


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


def is_edited(store: str, hashes: Mapping[str, str]) -> bool:
    """Return whether source files differ from those that wrote a store's results. The driver's errors propagate."""
    if published := OutputIndex.read(store).published:
        return bool(edited_sources(hashes, published.hashes))
    with suppress(FileNotFoundError, ValueError, TypeError):  # releases up to 0.5.0 stored only the code that trained
        return bool(edited_sources(hashes, read_sources(store)))
    return False


def repeats_stored_command(plan: RankPlan) -> bool:
    """Return whether this rank has the script and the arguments of the run in its store. Driver errors propagate."""
    if not (plan.outputs and plan.program) or plan.config.checkpoint.allow_change:
        return False
    store = plan.outputs.store
    has_other_arguments = changed_arguments(store, plan.program.args, is_new=False, replaces=False)
    return not (has_other_arguments or is_edited(store, relative_source_hashes()))
