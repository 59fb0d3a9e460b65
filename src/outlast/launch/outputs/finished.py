"""Whether a store marks its run as finished, and whether a later launch differs from the one that finished it.

The mark outlasts the run's checkpoints, which a user may delete.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

from outlast.config.context.rank_plan import RankPlan
from outlast.core.events.rollback_log import Rollback
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.launch.outputs.index import OutputIndex, pending_rollbacks
from outlast.launch.outputs.names import FINISHED
from outlast.launch.outputs.records import Sources
from outlast.programs.records.script_arguments import has_same_arguments
from outlast.programs.records.script_sources import edited_sources, read_sources, relative_source_hashes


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


def finishing_launches(store: str) -> list[Sources]:
    """Return the launches that have stored a run's results, oldest first. The driver's errors propagate.

    If none is recorded, as by releases up to 0.5.0, the code that has trained the run stands for one.
    """
    if published := OutputIndex.read(store).published:
        return published
    trained = read_sources(store).trained
    return [Sources(trained)] if trained else []


def differs_from_results(hashes: Mapping[str, str], launches: Sequence[Sources]) -> bool:
    """Return whether source files differ from those of the last of some `finishing_launches`."""
    return bool(launches and edited_sources(hashes, launches[-1].hashes))


def is_edited(hashes: Mapping[str, str], launches: Sequence[Sources]) -> bool:
    """Return whether source files are a new version. A late host may still have that of an earlier launch."""
    comparable = (each.hashes for each in launches if each.hashes.keys() & hashes.keys())
    return differs_from_results(hashes, launches) and all(edited_sources(hashes, each) for each in comparable)


def repeats_stored_command(plan: RankPlan) -> bool:
    """Return whether this rank asks for nothing that an earlier launch of its run hasn't. Driver errors propagate."""
    if not (plan.outputs and plan.program):
        return False
    store = plan.outputs.store
    args = plan.program.args
    allowed = {*plan.config.checkpoint.allow_change}
    launches = finishing_launches(store)
    if is_edited(relative_source_hashes(), launches):
        return False
    if commands := [each for each in launches if each.arguments]:
        alike = (each for each in commands if has_same_arguments(args, each.arguments))
        return any(allowed <= {*each.allow_change} for each in alike)
    return not allowed  # without which other arguments are rejected
