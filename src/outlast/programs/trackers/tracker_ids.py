"""The ids under which all hosts of a run log to an experiment tracker. Imports no torch.

STORE/tracker_ids/NAME    the id that the first host has proposed
"""

import uuid
from pathlib import Path

from outlast.programs.records.script_start import first_value
from outlast.utils.background import run_briefly


def new_id(run_dir: Path) -> str:
    """Return an id to propose. That is the run's own if it has one, so that hosts agree even during an outage."""
    from outlast.core.store.run_id import read_run_id  # it loads the code for stores

    return read_run_id(run_dir) or uuid.uuid4().hex[:12]


def first_id(store: str, name: str, own: str) -> str:
    """Return the id that the first host stored under a name, or `own` if this is the first or no store answers."""

    def exchange() -> str:
        from outlast.core.store.client.remote_fs import RemoteFS

        remote = RemoteFS(store)
        path = f"tracker_ids/{name}"
        return own if remote.create(path, own.encode()) else remote.read(path, 256).decode()

    return (store and run_briefly(exchange)) or own


def first_name(records: Path, store: str, name: str, own: str) -> str:
    """Return `first_id` of what the first process has stored in `records`, which is a directory in the run's."""
    return first_id(store, name, str(first_value(records, name, own)))
