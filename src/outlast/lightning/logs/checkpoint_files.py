"""The files of Lightning's `ModelCheckpoint`, which a run may have lost with a leader or a host."""

import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from outlast.config.context.launch_context import launch_context
from outlast.frameworks.folding import is_defined_in
from outlast.frameworks.relocation import relocate, replace_dirs, working_dir
from outlast.launch.outputs import trainer_checkpoints
from outlast.lightning.hooks import inherits
from outlast.utils.messages.log import logger
from outlast.utils.patching import replaced

_earlier_callbacks = list[Any]()
"""The checkpoint callbacks of this program's earlier trainings, whose files a later training must not replace."""


class CheckpointFiles:
    """Tracks the files that checkpoint callbacks save in one call of `fit`, and writes those of a step again.

    Attributes:
        recent: Path -> step of the files that were saved last. All groups have this in their state.
        cwd: The working directory of this training.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.recent = dict[str, int]()
        self._training = launch_context.training  # which advances when the run ends
        self._earlier_saves = [*map(_last_save, self._callbacks)]
        self.cwd = working_dir()
        self._own_dirs = dict[str, str]()
        """A callback's `state_key` -> the local directory that the script has chosen for it in this process."""
        self._written = set[str]()
        self._warned_dirs = set[str]()

    @property
    def _callbacks(self) -> list[Any]:
        return _model_checkpoints(self._trainer)

    def note_locations(self) -> None:
        """Record where the callbacks write on this host, before the run's outputs are downloaded."""
        for callback in self._callbacks:
            if callback.dirpath and "://" not in str(callback.dirpath):
                self._own_dirs[callback.state_key] = str(callback.dirpath)
                trainer_checkpoints.note_location(callback.dirpath, f"*{callback.FILE_EXTENSION}")

    def adopt_restored(self) -> None:
        """Make outputs of the files that the callbacks name when a run starts from one of Lightning's checkpoints."""
        for callback in self._callbacks:
            for path in filter(None, {*callback.best_k_models, callback.best_model_path}):
                trainer_checkpoints.adopt(path)

    def relocated(self, states: Mapping[str, Any], old_cwd: str | None) -> Mapping[str, Any]:
        """Return the callbacks' loaded states with the paths that their files have in this working directory.

        Args:
            states: The states, by `state_key`.
            old_cwd: The working directory of the process that saved them, if it is known.
        """
        loaded = {key: states[key] for key in self._own_dirs if states.get(key, {}).get("dirpath")}
        checkpoints = [path for state in loaded.values() for path in _paths_in(state)]
        new_dirs = dict[str, str]()
        for key, state in loaded.items():
            saved_dir = str(state["dirpath"])
            own_dir = self._own_dirs[key]
            new_dirs[saved_dir] = relocate(saved_dir, own_dir, old_cwd, self.cwd, checkpoints)
            if new_dirs[saved_dir] == saved_dir != own_dir and self._began_elsewhere(saved_dir, own_dir, old_cwd):
                self._warn_of_directory(saved_dir, own_dir)
        return states if all(old == new for old, new in new_dirs.items()) else replace_dirs(states, new_dirs)

    def _began_elsewhere(self, saved_dir: str, own_dir: str, old_cwd: str | None) -> bool:
        """Return whether a callback's saved directory was chosen in another working directory."""
        is_outside = not Path(saved_dir).is_relative_to(self.cwd)
        if old_cwd is None:
            return is_outside
        # If the run has moved before its last checkpoint, only the two directories show it.
        return old_cwd != self.cwd or (is_outside and Path(own_dir).is_relative_to(self.cwd))

    def _warn_of_directory(self, saved_dir: str, own_dir: str) -> None:
        if saved_dir not in self._warned_dirs and self._trainer.local_rank == 0:
            self._warned_dirs.add(saved_dir)
            logger.warning(
                f"warning: the script chose {own_dir} for its checkpoints, but the run began with {saved_dir}, which "
                "ModelCheckpoint keeps using: look for the best checkpoint there"
            )

    def ignore_the_disk(self, stack: ExitStack) -> None:
        """Have the callbacks add a version such as `-v1` only to a name that one of this run's checkpoints has.

        A resumed run writes some files again, and each host has other files on its disk.
        """
        for callback in self._callbacks:
            stack.enter_context(
                replaced(callback, "file_exists", partial(_file_exists, callback, callback.file_exists))
            )
        if launch_context.is_launched:  # otherwise another `fit` may resume the same run
            stack.callback(_earlier_callbacks.extend, self._callbacks)

    def on_save(self, path: str) -> None:
        """Record that the trainer saves the current step. Every group calls this."""
        step = self._trainer.global_step
        self.recent = {other: step for other in self.recent if self.recent[other] == step} | {path: step}
        if self._trainer.is_global_zero:
            self._written.add(path)
            self._note_newest()

    def _note_newest(self) -> None:
        """Keep the files in the store that a callback names as its last one or, without a metric, as its best.

        A resumed run may write neither of them again.
        """
        for callback in self._callbacks:
            path = str(callback.best_model_path)
            if path and "://" not in path and not (callback.monitor or callback.save_weights_only):
                trainer_checkpoints.note_best(path, self._training, callback.state_key)
            path = str(callback.last_model_path)
            if path and "://" not in path and not (_links_last(callback) or callback.save_weights_only):
                trainer_checkpoints.note_best(path, self._training, f"{callback.state_key} last")

    def write_again(self, is_needed: Callable[[str], bool] = lambda _: True) -> None:
        """Write the files of the current step. All ranks of the leader group call this, as hooks may communicate."""
        if self._trainer.is_global_zero:
            self._note_newest()
        for callback in self._callbacks:
            last, step = _last_save(callback)
            if last and callback.last_model_path and _links_last(callback):  # a store keeps no link
                callback._link_checkpoint(self._trainer, last, callback.last_model_path)
            if not last or step != self._trainer.global_step or (last, step) in self._earlier_saves:
                continue
            others = [path for path in _kept_paths(callback) if self.recent.get(path) == step and path != last]
            for path in filter(is_needed, (*others, last)):
                callback._save_checkpoint(self._trainer, path)
            callback._last_checkpoint_saved = last

    def note_lost(self) -> None:
        """Record which best checkpoints the leader's host lacks at the end, or which last ones if none is the best."""
        best = {path for callback in self._callbacks if callback.monitor for path in callback.best_k_models}
        for path in (best or {_last_save(callback)[0] for callback in self._callbacks}) - self._written:
            is_in_own_dir = any(Path(path).is_relative_to(directory) for directory in self._own_dirs.values())
            if is_in_own_dir and trainer_checkpoints.is_missing(path):
                trainer_checkpoints.note_lost(path, self._training, is_best=bool(best))
        if not launch_context.plan.outputs:  # otherwise the launcher says what is lost
            self._warn_of_missing_best()

    def _warn_of_missing_best(self) -> None:
        for path in sorted({str(callback.best_model_path) for callback in self._callbacks} - self._written):
            if path and "://" not in path and not Path(path).exists():
                logger.warning(
                    f"warning: {path} is the run's best checkpoint, but this host lacks it: copy it from the host that "
                    "wrote it. With `outlast launch --checkpoint.store URL`, such files follow the run"
                )


def _model_checkpoints(trainer: Any) -> list[Any]:
    return [callback for callback in trainer.checkpoint_callbacks if inherits(callback, ["ModelCheckpoint"])]


def _last_save(callback: Any) -> tuple[str, int]:
    """Return the path and the step of a callback's last file. The path is empty if there is none."""
    return str(callback._last_checkpoint_saved), callback._last_global_step_saved


def _links_last(callback: Any) -> bool:
    return callback.save_last == "link" and callback.save_top_k != 0


def _kept_paths(callback: Any) -> list[str]:
    return sorted({*map(str, (*callback.best_k_models, callback.best_model_path, callback.last_model_path))})


def _paths_in(state: Mapping[str, Any]) -> list[str]:
    """Return the files to which a callback's state dict refers."""
    paths = (*state.get("best_k_models", ()), state.get("best_model_path"), state.get("last_model_path"))
    return [str(path) for path in paths if path]


def _file_exists(callback: Any, original: Callable[..., bool], *args: Any, **kwargs: Any) -> bool:
    """Replace `file_exists` where Lightning chooses a name. A subclass's own calls get the answer of its method."""
    if not sys._getframe(1).f_globals.get("__name__", "").startswith(("lightning.", "pytorch_lightning.")):
        return original(*args, **kwargs)
    path, trainer = args
    # An override may know of files with other names, such as a directory of shards.
    has_other_file = not is_defined_in(original, "lightning", "pytorch_lightning") and original(path, trainer)
    is_taken = any(str(path) in _kept_paths(each) for each in (*_earlier_callbacks, *_model_checkpoints(trainer)))
    return is_taken or (has_other_file and not callback._fs.exists(path))
