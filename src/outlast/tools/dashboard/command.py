"""The command `outlast watch`, which shows a run's progress in the terminal and serves its dashboard."""

import contextlib
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from outlast.config.store_urls import absolute_location, check_store, is_folder
from outlast.core.checkpoint.sync.download import cached_run_dir
from outlast.core.events import event_files
from outlast.core.store.event_sync import source_of
from outlast.errors import EXIT_OK, ConfigError, DataError
from outlast.launch.console.loop_progress import format_epoch, format_steps
from outlast.launch.console.lost_time import format_lost_time
from outlast.launch.console.screen import Screen
from outlast.launch.console.throughput import format_groups, format_hosts, format_rate
from outlast.launch.helpers.dashboard import DEFAULT_ADDRESS, listen_at
from outlast.tools.dashboard.other_sites import remove_stale_copies
from outlast.tools.dashboard.run_model import POLL_INTERVAL_S, RunFollower
from outlast.tools.dashboard.server import DashboardApp, serve
from outlast.tools.dashboard.status import describe_at_risk, run_status
from outlast.utils.messages.cli_args import Parser
from outlast.utils.messages.formatting import format_duration, format_loss, join_some


class StatusLine:
    """A run's status as one line for the terminal."""

    def __init__(self, run: RunFollower) -> None:
        self._run = run
        self._condition = ""
        self._steps_at_risk = 0

    def line(self, now: float) -> str:
        """Return the status line as of the Unix time `now`."""
        with self._run.lock:
            status = run_status(self._run.state, now, self._run.run_dir)
        members = status["members"]
        has_groups = status["state"] in ("training", "waiting")
        lost_time = format_lost_time(status["lost_s"] or 0.0)
        self._condition = f"{status['state']} {status['damaged']} {members}"
        self._steps_at_risk = status["at_risk"]["steps"]
        age_s = status["step_age_s"]
        at_risk = describe_at_risk(status["at_risk"])
        steps = format_steps(status["step"], status["steps"], status["expected_steps"])
        parts = [
            f"[training {status['training']}]" if status["training"] > 1 else "",
            f"reading: {self._run.fraction_read:.0%}" if self._run.fraction_read < 1 else status["state"],
            f"step {steps}" if status["step"] or status["steps"] else "",
            f"epoch {format_epoch(status['epoch'], status['epochs'])}" if status["epoch"] else "",
            f"({format_duration(age_s)} ago)" if age_s is not None else "",
            _format_checkpoint(status["save"], status["step"]),
            f"at risk: {at_risk}" if at_risk else "",
            f"loss {status['loss_text']}" if status["loss_text"] else "",
            _format_evaluations(status["evaluation"], status["best"]),
            format_rate(status["rate"] or 0.0, status["rate_unit"]),
            format_groups(len(members), status["max_groups"]) if has_groups else "",
            f"ETA {format_duration(status['left_s'])}" if status["left_s"] is not None else "",
            status["why"] if status["why"] != status["state"] else "",
            status["skipped"],
            *status["suspect"],
            *status["lost_with_leader"],
            f"left out: {join_some([each['host'] for each in status['left_out']])}" if status["left_out"] else "",
            status["damaged"],
            f"lost to failures: {lost_time}" if lost_time else "",
            format_hosts(status["hosts"].get(name, "") for name in members) if has_groups else "",
        ]
        return "  ".join(p for p in parts if p)

    def mark(self) -> str:
        """Return a value that changes with new events and with the state, so that the status is printed again."""
        return f"{self._run.version} {self._steps_at_risk} {self._condition}"

    def condition(self) -> str:
        """Return a value that changes with the state and the groups."""
        return self._condition


def _format_checkpoint(save: Mapping[str, Any] | None, step: int) -> str:
    """Name the newest checkpoint, or say that there is none although the run has made a step."""
    if save and save["step"]:
        return f"checkpoint {save['step']}"
    return "no checkpoint" if step else ""


def _format_evaluations(latest: Mapping[str, Any] | None, best: Mapping[str, Any] | None) -> str:
    """Format the latest evaluation and the best one, or return "" if there has been none."""
    if not latest:
        return ""
    value = "not finite" if latest["value"] is None else format_loss(latest["value"])
    text = f"{latest['name']} {value}"
    if best:
        label = "best" if best["name"] == latest["name"] else f"best {best['name']}"
        text += f" ({label} {format_loss(best['value'])} at step {best['step']})"
    return text


def _locate(run: str) -> tuple[Path, str]:
    """Return the directory from which a run's events are read, and the store from which they are copied, or ""."""
    check_store("RUN", run)
    if is_folder(run):
        if not Path(run, "events").is_dir():
            raise DataError(f"{run}: no events found; pass the run directory that `train` or `launch` printed")
        if {source_of(file) == file.stem for file in event_files(run)} != {False}:  # a store has only chunks
            return Path(run).absolute(), ""
    store = absolute_location(run).rstrip("/")
    run_dir = cached_run_dir(store) / "watch" / Path(store).name  # the dashboard shows this name
    remove_stale_copies(run_dir, store)
    return run_dir, store


def watch_command(args: Sequence[str]) -> int:
    """Run `outlast watch RUN [--at HOST:PORT]` until Ctrl-C, and return the exit code.

    Raises:
        UserError: The run has no events, or the address can't be bound.
    """
    parser = Parser(
        "outlast watch",
        description="Show a live or finished run in the terminal and on a web dashboard.",
        allow_abbrev=False,
    )
    parser.add_argument("run", metavar="RUN", help="run directory, or the URL or directory of its checkpoint store")
    parser.add_argument(
        "--at",
        metavar="HOST:PORT",
        default=DEFAULT_ADDRESS,
        help=f"address of the dashboard (default: {DEFAULT_ADDRESS}, or a free port if that is in use); "
        "a non-loopback address requires an access token",
    )
    options = parser.parse_args(args)
    run_dir, store = _locate(options.run)
    try:
        listener, token, address = listen_at(options.at)
    except OSError as e:
        raise ConfigError(f"--at {options.at}: {e.strerror or e}; expected an address of this host") from None
    app = DashboardApp(run_dir, token, store)
    server = serve(app, listener)
    threading.Thread(target=server.serve_forever, name="page", daemon=True).start()
    with contextlib.closing(Screen()) as screen, contextlib.suppress(KeyboardInterrupt):
        screen.print_line(f"outlast watch: dashboard: {address} (press Ctrl-C to quit)")
        status_line = StatusLine(app.run)
        while True:
            screen.show(status_line)
            time.sleep(POLL_INTERVAL_S)
    return EXIT_OK
