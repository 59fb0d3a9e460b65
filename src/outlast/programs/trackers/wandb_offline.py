"""Continues an offline Weights & Biases run in the directory in which it began. Uses private names of wandb.

    DIRECTORY/files/              `run.dir`
    DIRECTORY/run-ID.TIME.wandb   a *transaction log* for each time that the run was opened
    DIRECTORY/position.json       what wandb's own process had only in memory at the last checkpoint

`wandb sync DIRECTORY` sends the transaction logs in turn. They are ordinary logs of the run, which a resume cuts back.
"""

import json
import os
import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any

from outlast.config.context.launch_context import launch_context
from outlast.launch.outputs.journal import note
from outlast.launch.outputs.records import Role, Write
from outlast.utils.messages.log import logger

FLUSH_INTERVAL_S = 0.05
"""How often wandb's process writes a transaction log. Nothing can ask it to, so a checkpoint waits for that."""
_FLUSH_TIMEOUT_S = 5.0
_FLUSH_SETTING = "x_transaction_log_flush_interval"


def keep_directories(wandb: Any, shared_name: Callable[[str], str | None]) -> None:
    """Make wandb open a shared offline run in the same directory each time.

    Args:
        wandb: The `wandb` module.
        shared_name: Given a run's id, returns the name of its directory, or None if the run isn't shared.
    """
    initializer = wandb.sdk.wandb_init._WandbInit
    add_suffix = initializer.set_sync_dir_suffix
    own_dir = wandb.Settings.sync_dir.fget
    own_file = wandb.Settings.sync_file.fget
    names = dict[str, str]()

    def choose_directory(self: Any, settings: Any) -> None:
        name = shared_name(settings.run_id) if settings._offline else None
        if not name:
            add_suffix(self, settings)
            return
        names[settings.run_id] = Path(name).name
        if hasattr(settings, _FLUSH_SETTING):
            setattr(settings, _FLUSH_SETTING, FLUSH_INTERVAL_S)

    def sync_dir(settings: Any) -> str:
        if settings._offline and settings.run_id in names:
            return str(Path(settings.wandb_dir, names[settings.run_id]))
        return own_dir(settings)

    def sync_file(settings: Any) -> str:
        if settings._offline and settings.run_id in names:
            return f"{settings.sync_dir}/run-{settings.run_id}.{settings.x_start_time * 1e6:.0f}.wandb"
        return own_file(settings)

    initializer.set_sync_dir_suffix = choose_directory
    wandb.Settings.sync_dir = property(sync_dir)
    wandb.Settings.sync_file = property(sync_file)


class TransactionLog:
    """The file to which wandb's process writes an offline run that has just been opened.

    Attributes:
        path: The file.
        is_recorded: Whether a checkpoint has a part of it.
    """

    def __init__(self, run: Any) -> None:
        self._run = run
        self.path = Path(run._settings.sync_file)
        self.is_recorded = False
        self._position_file = self.path.with_name("position.json")
        self._step = 0
        self._row = dict[str, Any]()
        """The items that were logged for the current step. wandb writes them only once that step is complete."""
        self._publish = run._interface._publish_partial_history
        run._interface._publish_partial_history = self._publish_and_keep
        note(Write(str(self.path), "log", launch_context.has_begun, replaces=True, is_owned=True))
        note(Role(str(self.path), "result"))  # even before training, because no later start replaces it

    @staticmethod
    def is_supported(run: Any) -> bool:
        """Return whether a run is offline, with a release of wandb that can write its file in time."""
        return getattr(run._settings, _FLUSH_SETTING, None) == FLUSH_INTERVAL_S

    def _publish_and_keep(self, request: Any) -> None:
        """Send wandb's process a call of `log`, and follow what that does with the current step."""
        self._publish(request)
        has_step = request.HasField("step")
        if has_step and request.step.num < self._step:  # wandb drops it
            return
        if has_step and request.step.num > self._step:
            self._step = request.step.num
            self._row = {}
        self._row |= {item.key: item for item in request.item}
        is_complete = request.action.flush if request.HasField("action") else not has_step
        if is_complete:
            self._step += 1
            self._row = {}

    def flush(self) -> None:
        """Wait until the file has all complete steps, and write the rest of the run's position beside it."""
        token = uuid.uuid4().hex
        with self.path.open("rb") as file:
            file.seek(0, os.SEEK_END)
            self._run._set_config_wandb("checkpoint", token * 2)  # twice, because the end of a block may divide one
            self._write_position()
            deadline_s = time.monotonic() + _FLUSH_TIMEOUT_S
            written = b""
            while token.encode() not in written:
                if time.monotonic() > deadline_s:
                    logger.warning(f"warning: wandb is slow to write {self.path}, so a resume may lose some metrics")
                    return
                time.sleep(FLUSH_INTERVAL_S / 10)
                written += file.read()

    def _write_position(self) -> None:
        values = self._run.summary._as_dict()
        summary = {key: value for key, value in values.items() if isinstance(value, int | float | str)}
        row = [item.SerializeToString().hex() for item in self._row.values()]
        self._position_file.write_text(json.dumps({"step": self._step, "row": row, "summary": summary}))

    def resume(self) -> None:
        """Continue at the position of the last checkpoint, if the run's directory has one."""
        messages = import_module("wandb.proto.wandb_internal_pb2")
        with suppress(FileNotFoundError):
            position = json.loads(self._position_file.read_text())
            request = messages.PartialHistoryRequest(step={"num": position["step"]})
            for item in position["row"]:
                request.item.add().ParseFromString(bytes.fromhex(item))
            self._publish_and_keep(request)
            self._run._local_step = position["step"]
            self._run.summary.update({key: value for key, value in position["summary"].items() if key[:1] != "_"})
