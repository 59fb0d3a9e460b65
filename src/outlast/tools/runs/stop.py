"""The command `outlast stop`, which stops a run on all of its hosts and keeps it stopped."""

import shlex
from collections.abc import Sequence
from pathlib import Path

from outlast.config.store_urls import check_store
from outlast.core.store.client.remote_fs import describe_error, explain_read_errors
from outlast.core.store.run_id import read_run_id, stored_run_id
from outlast.core.store.stop_request import lift_command, lift_stop, read_stop_request, request_stop
from outlast.errors import EXIT_HALTED, EXIT_OK, StorageError, UserError
from outlast.launch.store.stop_watcher import INTERVAL_S
from outlast.tools.dashboard.status import RUNNING_STATES
from outlast.tools.runs.location import find_run, make_parser
from outlast.tools.runs.reader import read_status
from outlast.utils.messages.plain_text import single_line


def stop_command(args: Sequence[str]) -> int:
    """Run `outlast stop RUN [--lift]`, and return the exit code."""
    parser = make_parser(
        "stop",
        f"Make all hosts of a run write a checkpoint and exit with {EXIT_HALTED}. Later launches exit at once too.",
    )
    parser.add_argument("--lift", action="store_true", help="withdraw the stop, so that launches train again")
    options = parser.parse_args(args)
    location = find_run(options.run)
    state, status = read_status(location, is_brief=True)
    store = _store_of(Path(location.address), state.launchers.checkpoint_store) if location.is_run_dir else ""
    if options.lift:
        _report(_lift([location.address, *filter(None, [store])]))
        return EXIT_OK

    is_running = status["state"] in RUNNING_STATES
    if is_running and state.last_event_at and not state.launchers.latest:
        raise UserError(
            f"the run in {location.address} doesn't look for a stop, because it has no launcher: send SIGTERM to its "
            "processes instead"
        )
    address = store or location.address
    try:
        request_stop(address)
    except Exception as e:  # each driver has its own types
        raise _unwritable(address, e) from None
    if is_running:
        _report(f"asked the hosts to write a checkpoint and exit, which they notice within {INTERVAL_S:g} s")
        _report(f"to see whether they have: outlast status {shlex.quote(address)}")
    _report(f"later launches exit at once; to let them train again: {lift_command(address)}")
    return EXIT_OK


def _store_of(run_dir: Path, store: str) -> str:
    """Return a run directory's store, which its other hosts see too, or "" unless that store holds the same run."""
    if not (store and (run_id := read_run_id(run_dir))):
        return ""
    check_store("checkpoint.store", store)
    with explain_read_errors(store):
        return store if stored_run_id(store) == run_id else ""


def _lift(addresses: Sequence[str]) -> str:
    """Withdraw the stop wherever it is recorded, and return a line about that."""
    was_stopped = False
    for address in addresses:
        try:
            if read_stop_request(address):
                lift_stop(address)
                was_stopped = True
        except Exception as e:  # each driver has its own types
            raise _unwritable(address, e) from None
    return "lifted the stop; to continue the run, launch it again" if was_stopped else "no stop is in force"


def _unwritable(address: str, error: Exception) -> StorageError:
    return StorageError(f"{address} can't be written: {describe_error(error)}; check the credentials and network")


def _report(line: str) -> None:
    print(single_line(line))
