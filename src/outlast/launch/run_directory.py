"""The launcher's files in the run directory.

RUN/config.toml     the config, without the settings that differ between groups
RUN/users/          the processes that use the directory: see `outlast.core.run_dir.run_lock`
RUN/job.json        while a launcher runs: its token, lighthouse address and process id. Mode 0600
RUN/launch.sock     while a launcher runs: the control socket for `outlast join`, `leave` and `kill`
RUN/command.sha256  without --run-dir: hashes of the commands; see `run_dir_choice`
RUN/numbers.json    this launcher's group numbers, if a standalone lighthouse assigned them
RUN/machines/       multi-host discovery: see `multinode.discovery`. Each launcher then has its own job file and
                    socket, named after its host and first group: `job-HOST.g100.json`, `launch-HOST.g100.sock`.
                    With `--nodes-per-group`, see also `multinode.roster_file` and `multinode.liveness`
RUN/logs/           the output of each process
"""

import contextlib
import json
import re
import socket
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from outlast.config import Settings, kept_toml
from outlast.config.sources.parser import new_run_dir
from outlast.core.run_dir import checkpoint_files
from outlast.core.run_dir.checkpoint_files import CONFIG, SCRIPT_END
from outlast.core.run_dir.run_lock import LockHolder, RunLock
from outlast.errors import StorageError
from outlast.utils.files import bounded_json
from outlast.utils.files.atomic_fs import PRIVATE, refresh, sweep, write_atomic
from outlast.utils.processes.rank_env import SchedulerTask


def make_run_dir(given: str, config_file: str | None, keeps_saves: bool = True, again: bool = False) -> Path:
    """Create the run directory and return its absolute path.

    Args:
        given: The requested path, or empty for a new runs/NAME-TIME.
        config_file: Provides NAME.
        keeps_saves: Whether checkpoints will be written there.
        again: Default to runs/NAME, without the time, so that repeating the command resumes the run.

    Raises:
        ConfigError: The directory can't be created or written.
    """
    if again and not given:
        given = new_run_dir(config_file, shared=True)
    if not given and (copy := SchedulerTask.from_env()):
        copy.exit_as_duplicate()
    path = Path(given or new_run_dir(config_file))
    for number in range(2, 1000):
        if given or not path.exists():
            break
        path = Path(f"{new_run_dir(config_file)}-{number}")  # another run started in the same second
    checkpoint_files.make_run_dir(path, keeps_saves)
    (path / "logs").mkdir(exist_ok=True)
    return path.absolute()


def script_outcome(run_dir: Path, since_s: float, step: int | None = None) -> str:
    """Return how a group has left the code after a run's training: "done", "continued" with another training, or "".

    Args:
        run_dir: The run directory.
        since_s: The Unix time before which a record doesn't count.
        step: The step after which that code must have run, if it is known.
    """
    refresh((run_dir / SCRIPT_END).parent)
    try:
        record = bounded_json.load(run_dir / SCRIPT_END)
        is_current = record["time_s"] >= since_s and step in (None, record["step"])
        return str(record.get("outcome", "done")) if is_current else ""
    except (OSError, ValueError, KeyError, TypeError):
        return ""


@dataclass(frozen=True)
class ControlSocket:
    """The control socket of a launcher, which may have died or run on another host.

    Attributes:
        path: The socket file.
        host: Name of the launcher's host. Empty if it is the only launcher in the directory.
        first: Number of the launcher's first group, if the file name gives it.
    """

    path: Path
    host: str
    first: int | None


def control_sockets(run_dir: Path) -> list[ControlSocket]:
    """Return the control sockets in a run directory: this host's first, then by group number."""
    found: list[ControlSocket] = []
    for path in run_dir.glob("launch*.sock"):
        if match := re.fullmatch(r"launch(?:-(.*?)(?:\.g([0-9]+)|\.n[0-9]+)?)?\.sock", path.name):
            found.append(ControlSocket(path, match[1] or "", int(match[2]) if match[2] else None))
    return sorted(found, key=lambda each: (each.host != socket.gethostname(), each.first or 0, each.path))


class RunDirectory:
    """A run directory, locked by this launcher until `close`.

    Args:
        path: An existing directory.
        port: The lighthouse's port.
        others: Whether launchers on other hosts may share the directory to train the same run.

    Raises:
        ConfigError: Another run is using the directory.
        StorageError: The directory can't be written.
    """

    def __init__(self, path: Path, port: int = 0, others: bool = False) -> None:
        self.path = path
        self.socket = path / "launch.sock"
        self._job_file = path / "job.json"
        self._owns_files = not others
        task = None if others else SchedulerTask.from_env()
        self._lock = RunLock(path, LockHolder("launch", port, task, others=others))
        self._lock.start_heartbeat()

    def name_files(self, first: int, *, owns_groups: bool = True) -> None:
        """Give this launcher its own control socket and job file names, for a run with several launchers.

        Also remove the files that a dead launcher with the same group numbers left behind.

        Args:
            first: Number of this launch's first group, which no other live launch has.
            owns_groups: False with `--nodes-per-group`, where that number only tells launchers apart.
        """
        tag = f"{'g' if owns_groups else 'n'}{first}"
        for file in (*self.path.glob(f"launch-*.{tag}.sock"), *self.path.glob(f"job-*.{tag}.json")):
            with contextlib.suppress(OSError):
                file.unlink()
        name = f"{socket.gethostname()}.{tag}"
        self.socket = self.path / f"launch-{name}.sock"
        self._job_file = self.path / f"job-{name}.json"
        self._owns_files = True

    def has_other_users(self) -> bool:
        """Return whether another launcher is using the directory too."""
        return bool(self._lock.others())

    def log_path(self, name: str) -> Path:
        """Return the log file of the process `name`."""
        return self.path / "logs" / f"{name}.log"

    def write_config(self, config: Settings) -> None:
        """Write the run's config file."""
        self._write(self.path / CONFIG, kept_toml(config), PRIVATE if config.alerts.to else 0o644)

    def write_job_file(self, **fields: Any) -> None:
        """Write the job file, which tells other processes how to reach this launcher."""
        self._write(self._job_file, json.dumps(fields) + "\n", PRIVATE)

    def _write(self, file: Path, text: str, mode: int) -> None:
        try:
            write_atomic(file, text, mode)
        except OSError as e:
            raise StorageError(f"cannot write {file}: {e.strerror}") from None

    def close(self) -> None:
        """Remove this launcher's job file and socket, and release the lock."""
        for file in (self._job_file, self.socket) if self._owns_files else ():
            with contextlib.suppress(OSError):
                file.unlink(missing_ok=True)
        with contextlib.suppress(OSError):
            sweep(self.path)  # the killed lighthouse's claim on its state file would delay a resume on another host
        self._lock.close()
