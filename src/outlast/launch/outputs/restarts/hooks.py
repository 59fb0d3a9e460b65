"""What a rank does about its program's files at points of the run."""

import errno
import os
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from outlast.config import Settings, job_token
from outlast.config.context.launch_context import launch_context
from outlast.config.context.rank_plan import NodeDisk
from outlast.errors import DataError, StorageError, UserError
from outlast.launch.outputs.history import History
from outlast.launch.outputs.journal import Journal, note, note_last_prepared, note_training_start
from outlast.launch.outputs.names import Namer, exclude_option, path_of
from outlast.launch.outputs.places import RestorePlaces
from outlast.launch.outputs.records import Abandoned, Delete, Finished, Role, Write
from outlast.launch.outputs.restarts.arrival import Arrival, put_back, rebuilt_files
from outlast.launch.outputs.restarts.capture import ManifestBuilder
from outlast.launch.outputs.restarts.manifest import RESULT_KINDS, Entry, Kind, Manifest, ManifestId, parse_entries
from outlast.launch.outputs.restarts.observer import observer_of
from outlast.launch.outputs.restarts.ownership import RunFiles
from outlast.launch.outputs.restarts.retention import prune_disk
from outlast.launch.outputs.restarts.unrestored import BARRED, OTHER_VERSION
from outlast.utils.files import writer_hooks
from outlast.utils.files.file_lock import file_lock
from outlast.utils.files.open_files import files_open_for_writing, mapped_files, writing_descriptors
from outlast.utils.files.own_writes import own_writes
from outlast.utils.messages.formatting import join_some
from outlast.utils.messages.log import logger
from outlast.utils.processes.rank_env import RankEnv
from outlast.utils.processes.shutdown import flush_files

if TYPE_CHECKING:
    from outlast.core.parallel import Ranks
    from outlast.launch.outputs.restarts.node_files import NodeFileClient

ARRIVAL_TURN_S = 3600.0
"""How long a group waits for another one of its host that is restoring the files."""


class RankFiles:
    """Records and restores the files of the program that runs in this process. All ranks call it together.

    Args:
        journal: This host's journal.

    Attributes:
        until_arrival: Holds what lasts until this process's first training begins.
        absence_watch: Holds the observation of failed lookups, which lasts longer if a file can't be restored.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._observer = observer_of(journal)
        self._storage = self._observer.storage
        self._unrestored = self._observer.unrestored
        self._manifests = self._observer.manifests
        self._builder = ManifestBuilder(journal, self._storage)
        self.until_arrival = ExitStack()
        self.absence_watch = ExitStack()
        self._max_bytes = float("inf")
        self._start = ManifestId(0, 0)
        """The point at which the current training has begun in this process."""
        self._started_at = time.monotonic()
        self._has_arrived = False
        """Whether this process has restored the files for that point."""
        self._rebuilt = dict[str, Entry]()
        """The files from before training that keep this process's version at that point."""
        self._has_committed = False
        self._later_outputs = list[str]()
        """The stored files that have appeared after it."""
        self._abandoned = list[Abandoned]()
        self._lost = set[str]()
        """The files of that point that neither this disk nor the store has."""
        self._stored_nodes: Mapping[str, Any] = {}
        """On rank 0, the `Manifest.nodes` of that point."""
        self._node_manifest: Manifest | None = None
        """On the first rank of another disk, its part of those."""
        self._token = job_token()  # now, because the script may change its environment
        self._rank_env = RankEnv.from_env()

    # Arrival ---------------------------------------------------------------------------------------

    def on_start(
        self, config: Settings, ranks: "Ranks", step: int, is_finished: bool, is_cancelled: Callable[[], bool]
    ) -> bool:
        """Give the program the files of the checkpoint that it has loaded. Return False if that has no manifest.

        Raises:
            UserError: The files can't be restored.
        """
        self._start = ManifestId(launch_context.training, step, is_finished)
        self._has_arrived = self._has_committed = False
        if config.checkpoint.max_restore_gb is not None:
            self._max_bytes = config.checkpoint.max_restore_gb * 1e9
        note_last_prepared(self._journal)
        has_files = launch_context.plan.has_single_launcher
        if has_files and ranks.first(self._storage.is_returning):
            has_files = self._arrive(ranks, is_cancelled)
        self._started_at = time.monotonic()
        self.until_arrival.close()
        if not self._unrestored:
            self.absence_watch.close()
        self._call_arrived_hooks()
        if not self._journal.store:  # otherwise the outputs' hooks do that
            note_training_start(config, ranks.rank, step)
        return has_files

    def arrive_again(self, ranks: "Ranks", is_cancelled: Callable[[], bool] = bool) -> None:
        """Undo the program's changes to its files since `on_start`, because it has only now reached its position."""
        if ranks.first(self._has_arrived and self._storage.is_returning):
            self._arrive(ranks, is_cancelled)
            self._call_arrived_hooks()

    def on_becoming_leader(self, ranks: "Ranks", step: int, is_cancelled: Callable[[], bool]) -> None:
        """Restore the files if the run has gone back to this group's checkpoint, although it had peers at its start."""
        is_at_checkpoint = 0 < step == self._start.step and not (self._has_committed or self._start.is_end)
        if launch_context.plan.has_single_launcher and is_at_checkpoint and not ranks.first(self._storage.is_returning):
            with own_writes():
                self._storage.begin_return()
            self._arrive(ranks, is_cancelled)
            self._call_arrived_hooks()

    def _call_arrived_hooks(self) -> None:
        for hook in writer_hooks.arrived_hooks:
            hook()

    def _arrive(self, ranks: "Ranks", is_cancelled: Callable[[], bool]) -> bool:
        """Have rank 0 restore the files, while the others wait. Return whether the checkpoint has a manifest."""
        goes_back = bool(self._start.step)
        for hook in writer_hooks.arrival_hooks if goes_back else ():
            hook()
        self._flush()
        at_end = [int(link.name) for link in writing_descriptors() if _is_at_end(int(link.name))]
        self._share_open_files(ranks)

        has_manifest = False

        @own_writes()
        def restore() -> None:
            nonlocal has_manifest
            try:
                has_manifest = self._restore_once(is_cancelled)
            except DataError:
                raise
            except Exception as e:  # each driver has its own types
                error = str(e) or type(e).__name__
                raise StorageError(f"the script's files of step {self._start.step} can't be restored: {error}") from e

        ranks.check_first(restore)
        if len(launch_context.plan.disks) > 1:
            self._arrive_on_other_disks(ranks, restore)
        for descriptor in at_end:
            with suppress(OSError):
                os.lseek(descriptor, 0, os.SEEK_END)
        return ranks.first(has_manifest)

    def _share_open_files(self, ranks: "Ranks") -> None:
        """Wait for all ranks, and find out which files those on other hosts hold open."""
        own = [*map(str, files_open_for_writing())] if launch_context.plan.disks else []
        self._storage.open_elsewhere = [path for paths in ranks.all(own) for path in paths]

    def _arrive_on_other_disks(self, ranks: "Ranks", restore: Callable[[], None]) -> None:
        """Have the first rank of each disk but rank 0's call `restore` with its part of the manifest."""
        nodes = ranks.first(self._stored_nodes)
        node = launch_context.plan.disk_led_by(self._rank_env)
        error = ""
        if node:
            self._node_manifest = Manifest(parse_entries(nodes.get(str(node), {})))
            try:
                restore()
            except UserError as e:
                error = f"{e.exit_code} {e}"
        if error := max(ranks.all(error)):
            code, _, message = error.partition(" ")
            raise (StorageError if int(code) == StorageError.exit_code else DataError)(message)

    def _restore_once(self, is_cancelled: Callable[[], bool]) -> bool:
        """Restore the files, unless another group of this host has."""
        marker = self._storage.arrival_marker
        with file_lock(self._journal.lock_file("arrival"), ARRIVAL_TURN_S):
            arrived_in = int(marker.read_text() or 0) if marker.exists() else 0
            is_first = self._storage.is_returning and arrived_in < self._start.training
            if not (self._has_arrived or is_first):
                self._inherit()
                return True
            has_manifest = self._restore(is_cancelled)
            marker.write_text(str(self._start.training))
            self._has_arrived = True
            return has_manifest

    def _inherit(self) -> None:
        """Take over the newest manifest's entries, which another group has restored as far as it could."""
        if ids := self._manifests.ids():
            manifest = self._manifests.read(ids[-1]) or Manifest()
            self._builder.inherit(manifest, manifest.entries)

    def _restore(self, is_cancelled: Callable[[], bool]) -> bool:
        journal = self._journal
        training, step, _ = self._start
        if not step and training > 1:  # the code since the previous training has run for good
            return True
        if not (step or self._has_arrived):
            self._observer.drop_repeated_rows()
        manifest = self._node_manifest or (self._read_manifest() if step else Manifest())
        if manifest:
            self._stored_nodes = manifest.nodes
            manifest = _with_files_of_absent_disks(manifest)
        later = [self._manifests.read(id) or Manifest() for id in self._manifests.ids() if id.training > training]
        for id in self._manifests.ids():
            if id.training == training and id.step > step:
                self._manifests.remove(id)
        if manifest and not self._has_arrived:
            allows_change = bool(launch_context.config.checkpoint.allow_change)
            self._rebuilt = rebuilt_files(journal, self._storage, manifest, allows_change)
        if manifest:
            manifest = replace(manifest, entries={**manifest.entries, **self._rebuilt})
        if step:
            put_back(journal, self._storage, ["arrived"] if self._has_arrived else ["arrived", "aside"])
        arrival = None
        needed = dict[str, Entry]()
        if manifest is None:
            if not self._start.is_end and not self._has_arrived:
                logger.info(
                    f"notice: the checkpoint of step {step} has no record of the script's files, so they stay as they "
                    "are, and a log may repeat rows; if an earlier release has written it, the script's arguments and "
                    "inputs aren't compared either"
                )
        elif step:
            arrival = Arrival(journal, self._storage, manifest, later, is_repeated=self._has_arrived)
            needed = arrival.restore()
        if journal.store and not self._has_arrived:
            needed = self._use_store(arrival, manifest, needed, is_cancelled)
        elif arrival and launch_context.plan.disks and not self._has_arrived:
            needed = self._use_other_hosts(arrival, needed)
        if arrival and not self._has_arrived:
            self._builder.inherit(arrival.manifest, {name: needed[name] for name in needed.keys() - self._lost})
            arrival.remove_substitutes(needed)
            self._note_other_versions(needed)
        if arrival:
            arrival.finish()
        return manifest is not None

    def _note_other_versions(self, needed: dict[str, Entry]) -> None:
        """Note the files that the program would find with other contents than at its checkpoint."""
        names = (name for name, entry in needed.items() if entry.kind in (Kind.FILE, Kind.MODEL))
        self._unrestored.add([name for name in names if path_of(self._journal, name).exists()], OTHER_VERSION)

    def _read_manifest(self) -> Manifest | None:
        """Return the manifest of the checkpoint that this process has loaded, if it has one."""
        ids = _manifest_ids(self._start)
        local = next(filter(None, map(self._manifests.read, ids)), None)
        if local or not self._journal.store:
            return local
        from outlast.launch.outputs.restarts.stored_versions import fetch_first_manifest  # it loads the code for stores

        return fetch_first_manifest(self._journal, self._manifests, ids)

    def _use_store(
        self,
        arrival: Arrival | None,
        manifest: Manifest | None,
        needed: dict[str, Entry],
        is_cancelled: Callable[[], bool],
    ) -> dict[str, Entry]:
        """Download what this disk lacks, and return the entries that it still does."""
        from outlast.launch.outputs.restarts.download import StoredFiles  # only a run with a store loads its code

        is_required = any(entry.is_stored for entry in needed.values())
        listed = manifest.entries if manifest else ()
        if not (stored := StoredFiles.read(self._journal, self._start.step, listed, is_cancelled, is_required)):
            return needed
        if manifest is None:
            self._builder.inherit(Manifest(), stored.entries())
            return needed
        if stored.has_finished:
            note(Finished())
        observed = RunFiles.of(self._journal, self._journal.read()).written
        for other in self._manifests.all():
            observed |= {name for name, entry in other.entries.items() if entry.kind in RESULT_KINDS}
        self._later_outputs = stored.later_than(manifest, observed)
        self._abandoned = stored.abandoned(manifest)
        installed = stored.download(arrival, needed, self._max_bytes) if arrival else set[str]()
        if arrival and stored.redacted:
            arrival.manifest = replace(manifest, entries={**manifest.entries, **stored.redacted})
            self._amend_manifest(stored.redacted)
        self._lost = needed.keys() - stored.names
        self._unrestored.add(stored.barred, BARRED)
        if stored.barred:
            logger.info(f"this host doesn't get {join_some(sorted(stored.barred))}; see `outlast docs files`")
        stored.continue_logs(manifest, self._max_bytes)
        return {name: entry for name, entry in needed.items() if name not in installed}

    def _use_other_hosts(self, arrival: Arrival, needed: dict[str, Entry]) -> dict[str, Entry]:
        """Get what this disk lacks from rank 0's host, and return the entries that it still does.

        Raises:
            DataError: A result has been lost with a host.
        """
        lacking = needed.keys()
        if self._node_manifest:
            places = RestorePlaces(self._journal, self._journal.read(), listed=needed)
            allowed = {name: entry for name, entry in needed.items() if entry.hash and places.allows(name)}
            client = self._client(launch_context.plan.disks[0])
            lacking = (lacking - allowed.keys()) | {
                *client.restore(allowed, partial(arrival.install, is_disposable=True))
            }
        results = (name for name in lacking if needed[name].kind in RESULT_KINDS)
        if lost := sorted(name for name in results if not path_of(self._journal, name).exists()):
            raise DataError(
                f"this host lacks {join_some(lost)}, which the script has written on another one: expected it in a "
                "directory that the hosts share, or in the working directory of a run with --checkpoint.store; copy it "
                f"here, or continue without it with {exclude_option(lost)}"
            )
        return {name: needed[name] for name in lacking}

    def _client(self, disk: NodeDisk) -> "NodeFileClient":
        from outlast.launch.outputs.restarts.node_files import NodeFileClient  # a single host loads no code for others

        return NodeFileClient(self._journal, disk, self._token)

    def _amend_manifest(self, entries: dict[str, Entry]) -> None:
        """Give the loaded checkpoint's manifest other entries, here and in the store."""
        from outlast.launch.outputs.restarts.stored_versions import upload_manifests  # it loads the code for stores

        id = next(id for id in _manifest_ids(self._start) if self._manifests.read(id))
        manifest = self._manifests.read(id) or Manifest()
        self._manifests.write(id, replace(manifest, entries={**manifest.entries, **entries}))
        upload_manifests(self._journal, self._manifests)

    def unstored_files(self, step: int, is_end: bool) -> list[str]:
        """Return the results that a stored checkpoint has, and that the store lacks. The driver's errors propagate."""
        manifest = self._stored_manifest(step, is_end)
        if not manifest:
            return []
        from outlast.launch.outputs.restarts import stored_versions  # only a run with a store loads its code

        return stored_versions.unstored_files(self._journal, manifest)

    def has_stored_files(self, step: int, is_end: bool) -> bool:
        """Return whether a checkpoint has no `unstored_files`. This asks no store if its upload has shown that."""
        is_known = self._journal.read().newest_with_files == (launch_context.training, step)
        return is_known or not self.unstored_files(step, is_end)

    def step_duration_s(self, step: int, is_end: bool) -> float:
        """Return the `Manifest.step_s` of a stored checkpoint. The driver's errors propagate."""
        return (self._stored_manifest(step, is_end) or Manifest()).step_s

    def _stored_manifest(self, step: int, is_end: bool) -> Manifest | None:
        if not (self._journal.store and launch_context.plan.has_single_launcher):
            return None
        from outlast.launch.outputs.restarts.stored_versions import read_manifest  # it loads the code for stores

        ids = _manifest_ids(ManifestId(launch_context.training, step, is_end))
        return next(filter(None, (read_manifest(self._journal, id) for id in ids)), None)

    # Checkpoints -----------------------------------------------------------------------------------

    def on_commit(self) -> None:
        """Note that a step has ended. The first one makes this start final. See `UnrestoredFiles` for the error."""
        self._unrestored.check()
        if not self._has_committed:
            self._has_committed = True
            self._end_return()
        self._observer.on_commit()

    def on_script_end(self) -> None:
        """Make this start final if the program has finished, even without a step."""
        if launch_context.has_finished:
            self._end_return()
        self._unrestored.check()

    @own_writes()
    def _end_return(self) -> None:
        """Give up the files from after the checkpoint, here and in the store."""
        journal = self._journal
        later, self._later_outputs = self._later_outputs, []
        if later and not journal.read().has_finished:  # then they may be results that only an earlier launch made
            for path in (path_of(journal, name) for name in later):
                if not os.path.lexists(path):
                    note(Delete(str(path)))
        while self._abandoned:
            note(self._abandoned.pop())
        if self._storage.is_returning:
            with suppress(OSError), file_lock(journal.lock_file("arrival"), ARRIVAL_TURN_S):
                self._storage.end_return()

    def on_capture(self, ranks: "Ranks", step: int, is_finished: bool) -> None:
        """Write the manifest of a checkpoint. Only an unchanged loop has left its training by the last one."""
        if step > self._start.step:  # a stop may write its checkpoint before the commit is announced
            self.on_commit()
        self._record(ranks, ManifestId(launch_context.training, step, is_end=is_finished and _has_own_loops()))

    def on_leaving_training(self, ranks: "Ranks", step: int) -> None:
        """Record the files with which the program has left a training, or give it those that it then had."""
        if _has_own_loops() or not launch_context.plan.has_single_launcher:
            return
        id = ManifestId(launch_context.training, step, is_end=True)
        if ranks.first(id == self._start and self._manifests.read(id) is not None):
            self.arrive_again(ranks)
        else:
            self._record(ranks, id)
        # No version need be kept for the last checkpoint's own manifest now, unless a store has only that one.
        with own_writes(), suppress(OSError):
            if ranks.rank == 0 and not self._journal.store and self._manifests.read(id):
                self._manifests.remove(id._replace(is_end=False))

    def on_saved(self) -> None:
        """Delete the versions that a new checkpoint has made needless."""
        with own_writes(), suppress(OSError):
            prune_disk(self._journal, self._storage, self._manifests, self._start)

    def _record(self, ranks: "Ranks", id: ManifestId) -> None:
        if not launch_context.plan.has_single_launcher:
            return
        for hook in writer_hooks.flush_hooks:
            hook()
        self._observer.on_capture()
        self._flush(notes_logs=True)
        ranks.all(None)

        step_s = (time.monotonic() - self._started_at) / max(1, id.step - self._start.step)

        @own_writes()
        def write() -> str:
            try:
                self._write_manifest(id, replace(self._builder.build(), step_s=step_s))
            except OSError as e:
                self._manifests.remove(id)
                if len(launch_context.plan.disks) > 1 and e.errno not in (errno.ENOSPC, errno.EDQUOT):
                    return f"the script's files on the group's other hosts can't be copied: {e}"
            return ""  # even if the disk is full, which the checkpoint reports

        if error := ranks.wait_first(write):
            raise StorageError(error)

    def _write_manifest(self, id: ManifestId, manifest: Manifest) -> None:
        """Write a manifest, with the results of the group's other disks. Raises `OSError`."""
        clients = {str(disk.node): self._client(disk) for disk in launch_context.plan.disks[1:]}
        listed = {node: client.list_results() for node, client in clients.items()}
        self._manifests.write(id, replace(manifest, nodes=listed))  # first, or the new versions could be pruned
        kept = {node: client.keep_versions(listed[node], self._storage) for node, client in clients.items()}
        if kept != listed:
            self._manifests.write(id, replace(manifest, nodes=kept))

    def open_logs(self) -> list[Path]:
        """Return the program's files that this process holds open."""
        _, paths = self._open_files()
        return [path for path in map(Path, paths) if path.exists()]

    @own_writes()
    def has_unordered_files(self, step: int) -> bool:
        """Return whether the program has a file that a resume from a step doesn't roll back, such as a database."""
        manifest = self._manifests.read(ManifestId(launch_context.training, step))
        if manifest is None or any(entry.kind is Kind.UNORDERED for entry in manifest.entries.values()):
            return True
        # Only a run with a store searches for the files that native code has written.
        journal = self._journal
        unobserved = files_open_for_writing() - {path.resolve() for path in self.open_logs()}
        nearby = (path for path in unobserved if path.is_relative_to(journal.cwd) and path.is_file())
        return any(not path.is_relative_to(journal.run_dir) for path in nearby)

    @own_writes()
    def _open_files(self) -> tuple[History, list[str]]:
        history = self._journal.read()
        namer = Namer(self._journal)
        held_names = {namer.name_of(str(path)) for path in files_open_for_writing()}
        return history, [path for path in history.written if namer.name_of(path) in held_names]

    def _flush(self, notes_logs: bool = False) -> None:
        """Flush this process's files, if it holds any of the program's open. That takes a pass over all objects."""
        history, paths = self._open_files()
        if not paths:
            return
        flush_files()
        mapped = mapped_files()
        for path in history.owned.intersection(paths) - history.unordered if notes_logs else ():
            if os.path.realpath(path) in mapped:
                note(Role(path, "unordered"))
            elif path not in history.tensor_files:  # so that it is uploaded while it grows
                note(Write(path, "log"))
                note(Role(path, "result"))

    # Peers -----------------------------------------------------------------------------------------

    @own_writes()
    def paths_of_peers(self) -> set[str]:
        """Return the results that other groups may use while this process runs its code before training."""
        names = set[str]()
        is_returning = self._storage.is_returning
        if is_returning and launch_context.num_groups > 1:  # another group may arrive first
            for manifest in self._manifests.all():
                names |= {name for name, entry in manifest.entries.items() if entry.kind in RESULT_KINDS}
        # Without peers or a checkpoint, the run begins anew.
        if not is_returning and (launch_context.plan.has_single_launcher or self._manifests.checkpoint_steps(1)):
            names = RunFiles.of(self._journal, self._journal.read()).results
        return {str(path_of(self._journal, name)) for name in names}


def _with_files_of_absent_disks(manifest: Manifest) -> Manifest:
    """Return a manifest in which rank 0's disk also has the results of the disks that the group no longer has."""
    present = {str(disk.node) for disk in launch_context.plan.disks}
    entries = dict(manifest.entries)
    for node in sorted(manifest.nodes.keys() - present):
        entries = {**manifest.nodes[node], **entries}
    return replace(manifest, entries=entries)


def _has_own_loops() -> bool:
    return bool(launch_context.plan.loops and launch_context.plan.loops.nests)


def _manifest_ids(checkpoint: ManifestId) -> list[ManifestId]:
    """Return the manifests that a checkpoint may have. The first one that exists applies."""
    if _has_own_loops():  # its last step has a checkpoint from inside the loop, and another from after it
        return [checkpoint]
    # The program may not have left its training, or its host may have been lost before it had uploaded that manifest.
    # Any checkpoint may once have been the last, because a finished run can be extended.
    return [checkpoint._replace(is_end=True), checkpoint._replace(is_end=False)]


def _is_at_end(descriptor: int) -> bool:
    with suppress(OSError):  # as for a pipe
        return os.lseek(descriptor, 0, os.SEEK_CUR) == os.fstat(descriptor).st_size
    return False


def rank_files() -> RankFiles | None:
    """Return this process's object, if its launcher looks after the program's files."""
    location = launch_context.plan.files
    return _rank_files(Journal(**vars(location))) if location else None


_rank_files = cache(RankFiles)
