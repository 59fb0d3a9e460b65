"""Makes every process continue the CSV and TensorBoard logs of a run's first. Uses private names of Lightning."""

import csv
import uuid
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from importlib import import_module
from pathlib import Path
from typing import Any

from outlast.config.context.launch_context import launch_context
from outlast.errors import exit_on_user_error
from outlast.frameworks.callback_setup import RECORDS
from outlast.lightning.hooks import inherits
from outlast.programs.records.script_start import first_value
from outlast.programs.state.fingerprint.hyperparameters import short_hash
from outlast.utils.files.own_writes import own_writes
from outlast.utils.patching import replaced

LOCAL_LOGGERS = ("CSVLogger", "TensorBoardLogger")


def share_versions(loggers: Sequence[Any]) -> None:
    """Give loggers the versions of the launch's first process, since each that logs before `fit` picks the next one."""
    for i, logger in enumerate(loggers):
        if launch_context.run_dir and inherits(logger, LOCAL_LOGGERS) and isinstance(logger.version, int):
            if vars(logger).get("_experiment"):  # otherwise this would write an empty log, and empty hyperparameters
                logger.finalize("success")
            name = f"logger-{i}-{short_hash([str(logger.root_dir)])}"
            with exit_on_user_error():
                switch_version(logger, first_value(launch_context.run_dir / RECORDS, name, logger.version))
            logger._fs.makedirs(logger.log_dir, exist_ok=True)  # so that no other experiment picks this version


def switch_version(logger: Any, version: object) -> None:
    """Make a logger write to another version, and move a directory that it has created in this launch into that."""
    writer = vars(logger).get("_experiment") if inherits(logger, LOCAL_LOGGERS) else None
    logger._version = version
    if writer is None or (own := Path(writer.log_dir)) == Path(logger.log_dir):
        return
    if hasattr(writer, "close"):  # TensorBoard's; `continue_csv` replaces the other
        writer.close()
        logger._experiment = None
    with suppress(OSError), own_writes():  # a peer may have picked the same directory
        if all(launch_context.plan.is_during_launch(file.stat().st_mtime) for file in own.iterdir()):
            (restarts := Path(logger.log_dir, "_restarts")).mkdir(parents=True, exist_ok=True)
            own.rename(restarts / f"{own.name}.{uuid.uuid4().hex[:8]}")


def continue_csv(root: str, logger: Any) -> None:
    """Make a `CSVLogger` of the package `root` append to its file, as other processes have left it."""
    if inherits(logger, ["CSVLogger"]):
        hparams, logger._experiment = getattr(logger._experiment, "hparams", {}), None
        with keeping_csv_files(root):
            logger.experiment.hparams = hparams


def csv_restorer(logger: Any) -> Callable[[], bool]:
    """Return a function that puts back the rows which a `CSVLogger`'s file has now, and returns whether it has any.

    Lightning deletes that file when `fit` begins, before it is known whether a run resumes. The function works once.
    """
    file = Path()
    rows = b""
    if inherits(logger, ["CSVLogger"]):
        with suppress(OSError):
            rows = (file := Path(logger.log_dir, "metrics.csv")).read_bytes()

    def restore() -> bool:
        nonlocal rows
        earlier, rows = rows, b""
        if earlier:
            with own_writes():
                file.write_bytes(earlier)
        return bool(earlier)

    return restore


def keeping_csv_files(root: str, unless: Callable[[], bool] = lambda: False) -> AbstractContextManager[None]:
    """Return a context manager in which a `CSVLogger` that is opened continues its file, instead of deleting it."""
    writer_class = import_module(f"{root}.loggers.csv_logs").ExperimentWriter.__base__
    delete_file = writer_class._check_log_dir_exists

    def read_header(writer: Any) -> None:
        if unless():
            delete_file(writer)
            return
        with suppress(OSError), writer._fs.open(writer.metrics_file_path, "r", newline="") as file:
            writer.metrics_keys = next(csv.reader(file), [])

    return replaced(writer_class, "_check_log_dir_exists", read_header)
