"""The launcher's part in making every restart a first start; see `outlast.launch.outputs.restarts`."""

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from outlast.core.run_dir.run_lock import find_lock_holders
from outlast.core.store.client.read_retries import read_if_usable
from outlast.core.store.run_id import stored_run_id
from outlast.launch.outputs.journal import Journal, Neighbor
from outlast.launch.outputs.names import Namer, path_of, root_of
from outlast.launch.outputs.records import Finished, Role, version_of
from outlast.launch.outputs.restarts.arrival import put_back
from outlast.launch.outputs.restarts.cache_choice import CacheChoice
from outlast.launch.outputs.restarts.earlier_launches import adopt_journal, adopt_manifests, disown_replaced
from outlast.launch.outputs.restarts.manifest import Manifests
from outlast.launch.outputs.restarts.ownership import RunFiles, has_unknown_files, names_to_hide, note_shared_logs
from outlast.launch.outputs.restarts.renames import backup_directories, repeat_renames, reuses_names, reverse_renames
from outlast.launch.outputs.restarts.retention import prune_disk
from outlast.launch.outputs.restarts.storage import FileStorage, copy_out, move_file
from outlast.launch.outputs.restarts.stored_versions import fetch_newest_manifests, fetch_originals
from outlast.utils.background import run_briefly
from outlast.utils.messages.formatting import join_some

MAX_UNDONE_BYTES = 256 << 20
"""If the start that finds the loops has written larger caches, it isn't undone, since building them may take long."""


class StartFiles:
    """Puts a run's files aside for each start, and back if the launch ends before that start has made a step.

    Args:
        journal: This host's journal, which has this launch.
        log: Prints a line.
    """

    def __init__(self, journal: Journal, log: Callable[[str], object]) -> None:
        self._journal = journal
        self._log = log
        self._storage = FileStorage(journal, lambda: journal.read().created_dirs)
        self._manifests = Manifests(journal.run_dir)
        self._rivals = list[str]()
        """The other directories of this run that launchers use now. The files belong to those launchers."""
        self._is_open = False
        """Whether this launcher has taken charge of the files. A rejected one touches none."""
        self._foreign = set[str]()
        """The files that others have written at the run's paths."""
        self._caches = CacheChoice()
        self._num_starts = 0
        """The number of trainings that had begun on this disk before the current start."""

    def open(self, earlier_roles: Sequence[Neighbor] = ()) -> None:
        """Find out which files are the run's, and recover those that a killed launcher has left aside.

        Args:
            earlier_roles: The journals in which this host has recorded other ranks of a group that spans hosts.

        Raises:
            UserError: Somebody has replaced a model of this run, or its store can't be read.
        """
        journal = self._journal
        run_id = (journal.store and run_briefly(lambda: stored_run_id(journal.store))) or ""
        siblings = [each for each in journal.neighbors(run_id=run_id) if each.is_same_run]
        siblings = [each for each in siblings if each.cwd == journal.cwd or each.has_moved_to(journal.cwd)]
        other_dirs = {each.run_dir for each in siblings} - {journal.run_dir}
        self._rivals = [run_dir for run_dir in other_dirs if find_lock_holders(Path(run_dir))]
        if self._rivals:
            return
        siblings += earlier_roles
        other_dirs |= {each.run_dir for each in earlier_roles}
        for sibling in siblings:
            adopt_journal(journal, sibling)
        repeat_renames(journal, self._storage)  # a killed launcher may have left the user's files at the run's paths
        if run_id:
            read_if_usable(journal.store, lambda: fetch_newest_manifests(journal, self._manifests))
        # First, because a recovery takes whatever is in its way for the work of the killed start.
        disown_replaced(journal, self._storage, self._manifests.all(), siblings)
        self._is_open = True
        for run_dir in (journal.run_dir, *other_dirs):
            self._recover(FileStorage(replace(journal, run_dir=run_dir)))
        self._foreign = adopt_manifests(journal, self._manifests.all())
        if run_id:
            read_if_usable(journal.store, lambda: fetch_originals(journal, self._storage, self._manifests.all()))

    def undo_start(self) -> None:
        """Have the next start see nothing of the one that has found the loops, unless that can't be undone wholly."""
        history = self._journal.read()
        files = RunFiles.of(self._journal, history)
        versions = (version_of(path_of(self._journal, name)) for name in files.prepared)
        is_small = sum(version.num_bytes for version in versions if version) <= MAX_UNDONE_BYTES
        is_observed = not (history.launch.unobserved_groups or has_unknown_files(self._journal, files))
        self._caches.on_loops_found(can_be_undone=is_small and is_observed)

    def note_start_elsewhere(self) -> None:
        """Note that the script has reached its loops on another disk, so that a failure here may be due to files."""
        self._caches.on_loops_found(can_be_undone=False)

    def on_failure(self) -> bool:
        """Note that the program has failed. Return whether that was before training, and other files may cure it."""
        if len(self._journal.read().starts) > self._num_starts or not self._caches.retry():
            return False
        what = "without the files" if self._caches.hides_next else "with the files"
        self._log(f"the next start is {what} that the script has prepared in an earlier one")
        return True

    def before_start(self) -> None:
        """Give the program the files that its first start saw. None of its groups may be running."""
        journal = self._journal
        if any(find_lock_holders(Path(run_dir)) for run_dir in self._rivals):
            return
        self._is_open = True
        with suppress(OSError):  # without the space for that, the files stay as they are
            self._recover(self._storage)
            note_shared_logs(journal)
            history = journal.read()
            files = RunFiles.of(journal, history)
            unmarked = {str(path_of(journal, name)) for name in files.results} - history.results
            journal.note(*(Role(path, "result") for path in unmarked if os.path.lexists(path)))
            # The files that took the place of a user's are the only copy of them.
            may_hide_caches = not history.consumed
            hides_caches = self._caches.hides_next and may_hide_caches
            names = names_to_hide(journal, files, hides_caches)
            has_trained = bool(history.starts or self._manifests.ids())
            has_choice = bool(history.renames) or names != names_to_hide(journal, files, not hides_caches)
            self._caches.on_start(hides_caches, has_trained, has_alternative=may_hide_caches and has_choice)
            self._num_starts = len(history.starts)

            reverses_renames = hides_caches or reuses_names(history)
            self._storage.begin_return()
            names += [name for name in self._foreign if name not in files]
            # A directory into which the program has moved a user's file is hidden only once that file has left it.
            backup_dirs = backup_directories(journal, history)
            hidden = self._hide([name for name in names if name not in backup_dirs])
            if reverses_renames:
                reverse_renames(journal, self._storage)
            hidden += self._hide([name for name in names if name in backup_dirs])
            self._show_originals()
            if hidden and has_trained:
                self._log(f"moved {join_some(hidden)} to {self._storage.aside} until the script has resumed")

    def close(self, is_finished: bool) -> None:
        """Undo a start that has made no step. Once the run is finished, delete what only a resume needed."""
        if not self._is_open:
            return
        with suppress(OSError):
            self._recover(self._storage)
            if is_finished:
                self._clean_up()

    def _hide(self, names: list[str]) -> list[str]:
        hidden = list[str]()
        for name in names:
            with suppress(OSError):  # it can't be renamed, so the ranks copy it before they change it
                self._storage.move(path_of(self._journal, name), "aside", name)
                hidden.append(name)
        return hidden

    def _show_originals(self) -> None:
        for name, place in self._storage.files_in("original").items():
            path = path_of(self._journal, name)
            if os.path.lexists(path):
                self._hide([name])
            if not os.path.lexists(path):
                with suppress(OSError):
                    copy_out(place, path)

    def _recover(self, storage: FileStorage) -> None:
        if storage.is_returning:
            put_back(self._journal, storage)
            storage.end_return()

    def _clean_up(self) -> None:
        journal = self._journal
        history = journal.read()
        files = RunFiles.of(journal, history)
        # A finished run that is launched again may not write all of its results again.
        deleted = {*map(Namer(journal).name_of, history.launch.deleted)}
        for name, place in self._storage.files_in("undone").items():
            path = path_of(journal, name)
            is_earlier_result = history.has_finished and not root_of(name, deleted)
            is_foreign = name not in files and not self._storage.find("original", name)
            if (is_earlier_result or is_foreign) and not os.path.lexists(path):
                move_file(place, path)
            elif not is_foreign:
                place.unlink()
        read = {*map(Namer(journal).name_of, history.originals)}
        for name, place in self._storage.files_in("original").items():
            if name not in read:
                place.unlink()
        prune_disk(journal, self._storage, self._manifests)
        self._storage.remove_empty_directories()
        journal.note(Finished())
