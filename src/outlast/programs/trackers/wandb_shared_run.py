"""A program's Weights & Biases run, which only the leader keeps open. Uses private names of wandb.

A writer learns the run's position only on opening it, so each new leader opens it again. Opening and closing need the
service, and therefore happen in the background. While the run isn't open, the program has a disabled run instead.
"""

import atexit
import inspect
import os
import sys
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, wait
from functools import cache, partial
from pathlib import Path
from typing import Any

from outlast.config.context.launch_context import launch_context
from outlast.core.engine.leadership import leadership
from outlast.programs.trackers.wandb_client import REOPEN_INTERVAL_S, background_settings, keep_running
from outlast.programs.trackers.wandb_offline import TransactionLog
from outlast.utils.background import DaemonThreadPool
from outlast.utils.files import writer_hooks
from outlast.utils.files.own_writes import own_writes
from outlast.utils.messages.formatting import pluralize
from outlast.utils.messages.log import logger
from outlast.utils.patching import assigned

TRAINING_WAIT_S = 5.0
"""How long training waits for the run to open."""
SCRIPT_WAIT_S = 30.0
"""How long the code before and after training waits for that."""
MAX_QUEUED_CALLS = 10_000
"""How many calls are kept while the run opens. Beyond that, the oldest are dropped."""
_WRITES = ("log", "define_metric", "alert", "save", "watch", "log_artifact", "log_code", "log_model")
"""The methods whose calls are queued while the run opens."""
_SETTINGS = ("save", "watch")
"""Those among them that affect what is sent later, and so count even if the program's output is muted."""
_READS = ("use_artifact", "use_model", "restore")
"""The methods that wait until the run is open, because the program needs their results."""

Call = tuple[str, tuple[Any, ...], dict[str, Any]]


class SharedRun:
    """The run of one call of `wandb.init`. The constructor raises what that call does, unless it takes too long.

    Args:
        wandb: The `wandb` module.
        init: Repeats the call, with further arguments.
        settings: The call's `wandb.Settings`.
        is_online: Whether the run needs the service. Otherwise no outage can delay it, so training waits longer.

    Attributes:
        handle: The program's `wandb.Run`. It shares the class and the attributes of the open or the disabled run.
    """

    def __init__(self, wandb: Any, init: Callable[..., Any], settings: Any, is_online: bool) -> None:
        self._wandb = wandb
        self._init = init
        self._settings = settings
        self._is_online = is_online
        self.handle: Any = object.__new__(wandb.sdk.wandb_run.Run)
        self._methods: dict[str, Callable[..., Any]] = {}
        """The original methods of the run behind `handle`."""
        self._opened: Future[Any] | None = None
        """The real run, unless it is closed."""
        self._closed: Future[None] | None = None
        self._is_opening = False
        self._failed_at_s: float | None = None
        """The monotonic time at which the current attempt to open the run was found to have failed."""
        self._has_warned = False
        self._metrics = list[Call]()
        self._queued = deque[Call](maxlen=MAX_QUEUED_CALLS)
        self._logged: dict[str, Any] = {}
        """The last queued value of each metric."""
        self._logs = list[TransactionLog]()
        """The files of an offline run that this process has written."""
        self._may_resume = _is_training()
        """Whether no group has logged a step since the checkpoint whose files are on the disk."""
        self._silent_before_arrival: bool | None = None
        """The run's setting `silent`, while the run is closed for an arrival. wandb shouldn't announce that."""
        opened = self._open()
        if opened.done():
            self._is_opening = False
            self._expose_opened(opened.result())
        else:
            self._disable()
        atexit.register(self._at_exit)
        writer_hooks.flush_hooks.append(self._on_checkpoint)
        writer_hooks.arrival_hooks.append(self._before_arrival)
        writer_hooks.arrived_hooks.append(self._after_arrival)

    @property
    def is_current(self) -> bool:
        """Whether `wandb.log` writes to this run, which the program then hasn't finished."""
        return self._wandb.run is self.handle

    @property
    def is_suspended(self) -> bool:
        """Whether a disabled run stands in for the real one."""
        return self._is_opening or not self._opened

    @property
    def needs_update(self) -> bool:
        """Whether `update` has anything to do."""
        if not self._opened:
            return leadership.is_leader
        if self._may_resume and self._logs:
            return True
        return self._num_interruptions != leadership.num_interruptions or (self._is_opening and self._opened.done())

    def update(self) -> None:
        """Close the run if another group has led since it was opened, and open it if this one leads."""
        self._finish_opening(timeout_s=0.0)
        if self._opened and self._num_interruptions != leadership.num_interruptions:
            self._close(is_complete=False)
            self._disable()
            self._may_resume = False
        if leadership.is_leader and not self._opened:
            self.handle.summary.clear()  # the earlier leaders have sent that
            self._open()
            self._finish_opening(timeout_s=0.0)
        self._resume_offline()

    def _open(self) -> Future[Any]:
        """Start to open the run, and wait for a short time."""
        self._opened = self._start_attempt()
        self._is_opening = True
        self._num_interruptions = leadership.num_interruptions
        timeout_s = TRAINING_WAIT_S if self._is_online and _is_training() else SCRIPT_WAIT_S
        if not wait([self._opened], timeout_s).done:
            logger.info(
                f"notice: Weights & Biases hasn't answered within {timeout_s:g} s, so this group continues, and sends "
                "its metrics later if it still leads then"
            )
        return self._opened

    def _start_attempt(self) -> Future[Any]:
        self._failed_at_s = None
        settings = background_settings(self._settings)
        # With "create_new", the other thread leaves `wandb.run` alone.
        return _in_background(partial(self._init, settings=settings, reinit="create_new", **self._config()))

    def _retry_when_due(self, error: BaseException, is_urgent: bool) -> None:
        """Follow a failed attempt to open the run with another. Calls are queued meanwhile."""
        if not self._has_warned:
            logger.warning(f"warning: metrics are not sent to Weights & Biases until a retry succeeds: {error}")
        self._has_warned = True
        self._failed_at_s = self._failed_at_s or time.monotonic()
        if is_urgent or time.monotonic() >= self._failed_at_s + REOPEN_INTERVAL_S:
            self._opened = self._start_attempt()

    def _finish_opening(self, timeout_s: float) -> None:
        """Give the program the real run if that opens in time, and send what the program has written meanwhile."""
        if not (self._opened and self._is_opening):
            return
        if self._opened.done() and (error := self._opened.exception()):
            self._retry_when_due(error, is_urgent=timeout_s > 0)
        if not wait([self._opened], timeout_s).done or self._opened.exception():
            return
        config = dict(self.handle.config)
        self._is_opening = False
        # A disabled run's summary also has the logged values, which the real run may aggregate.
        summary = {key: value for key, value in self.handle.summary.items() if value is not self._logged.get(key)}
        try:
            self._expose_opened(run := self._opened.result())
            run.config.update(config, allow_val_change=True)
        except Exception as e:
            logger.warning(f"warning: metrics are not sent to Weights & Biases: {e}")
            return
        for name, args, kwargs in (*self._metrics, *self._queued):
            try:
                self._methods[name](*args, **kwargs)
            except Exception as e:  # a file may have been deleted since
                logger.warning(f"warning: a delayed call of wandb's {name}() has failed: {e}")
        self._queued.clear()
        run.summary.update(summary)

    def _close(self, is_complete: bool, exit_code: int | None = None) -> Future[None]:
        """Start to close the run. Only with `is_complete` does the service mark it as finished."""
        opened = self._opened
        assert opened
        if self._queued:
            logger.warning(
                "warning: Weights & Biases hasn't answered in time, so what this group has logged in "
                f"{pluralize(len(self._queued), 'call')} is lost"
            )
        self._opened = None
        self._is_opening = False
        self._queued.clear()

        def close() -> None:
            if opened.exception() or (run := opened.result()).disabled:
                return
            if not is_complete:
                keep_running(run)
            type(run)._finish(run, exit_code)

        self._closed = _in_background(close)
        return self._closed

    def _disable(self) -> None:
        self._expose(self._init(settings=self._settings.model_copy(), mode="disabled", **self._config()))

    def _config(self) -> dict[str, Any]:
        """Return the argument of `wandb.init` that keeps the program's changes to the config."""
        return {"config": dict(self.handle.config)} if self._methods else {}

    def _expose_opened(self, run: Any) -> None:
        if TransactionLog.is_supported(run):
            self._logs.append(TransactionLog(run))
        self._expose(run)
        self._resume_offline()

    def _expose(self, run: Any) -> None:
        """Make `handle` and the functions of the `wandb` module use a run."""
        self._methods = {name: getattr(run, name) for name in (*_WRITES, *_READS) if hasattr(run, name)}
        vars(run).update({name: partial(self._call, name) for name in self._methods})
        run.finish = run._finish = self._finish
        self.handle.__class__, self.handle.__dict__ = type(run), vars(run)
        set_global = self._wandb.sdk.lib.module.set_global
        names = inspect.signature(set_global).parameters.keys() - {"run"}
        set_global(run=self.handle, **{name: getattr(run, name, None) for name in names})

    # An offline run's files --------------------------------------------------------------------------

    def _on_checkpoint(self) -> None:
        if self._logs and not self.is_suspended:
            self._logs[-1].flush()
        elif self._logs and self._closed:
            wait([self._closed], TRAINING_WAIT_S)
        for log in self._logs:
            log.is_recorded = True

    def _before_arrival(self) -> None:
        """Discard what this process has logged on its way back, even if the program has finished the run since."""
        if not self._logs:
            return
        if self._opened:
            self._silent_before_arrival = self.handle._settings.silent
            self.handle._settings.silent = True
            self._close(is_complete=False)
            self._disable()
        if self._closed:
            wait([self._closed], SCRIPT_WAIT_S)
        for log in self._logs:
            if not log.is_recorded:
                with own_writes():
                    log.path.unlink(missing_ok=True)

    def _after_arrival(self) -> None:
        if self._silent_before_arrival is None:
            return
        self._may_resume = True
        with assigned(self, "_settings", self._settings.model_copy(update={"silent": True})):
            self._open()
        self._finish_opening(timeout_s=0.0)
        self.handle._settings.silent = self._silent_before_arrival
        self._silent_before_arrival = None

    def _resume_offline(self) -> None:
        if self._may_resume and self._logs and leadership.is_leader and not self.is_suspended:
            self._may_resume = False
            self._logs[-1].resume()

    # The program's calls -----------------------------------------------------------------------------

    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        if name in _READS:
            self._finish_opening(self._settings.init_timeout)
            if self._is_opening:
                raise self._wandb.errors.CommError(f"{name}() needs Weights & Biases, which doesn't answer")
        elif name == "define_metric":
            self._metrics.append((name, args, kwargs))
        elif self._is_opening and (name in _SETTINGS or not launch_context.is_muted):
            if name == "log":  # the program may reuse its dictionary
                args = (dict(args[0] if args else kwargs.pop("data")), *args[1:])
                self._logged |= args[0]
            self._queued.append((name, args, kwargs))
        return self._methods[name](*args, **kwargs)

    def _finish(self, exit_code: int | None = None, quiet: bool | None = None) -> None:
        """Replace `wandb.Run.finish`. A process that stops or fails leaves the run to its successor."""
        is_complete = launch_context.has_finished or not (launch_context.run_exit_code or sys.exception())
        may_wait = is_complete and not _is_training()
        self._finish_opening(SCRIPT_WAIT_S if may_wait else 0.0)
        if self.is_current:
            self._wandb.sdk.lib.module.unset_globals()
        if self._opened:
            is_open = not self._is_opening
            closed = self._close(is_complete, exit_code)
            if is_open and may_wait:
                self._report_slow_upload(closed)
                closed.result()  # the setting `finish_timeout` limits this

    def _at_exit(self) -> None:
        """Prepare for wandb's own handler, which marks every open run as finished."""
        self._finish_opening(SCRIPT_WAIT_S if launch_context.has_finished else 0.0)
        if self._opened and (self._is_opening or not launch_context.has_finished):
            self._close(is_complete=False)
        if self._closed:
            wait([self._closed], TRAINING_WAIT_S)
        if self._opened:
            _in_background(lambda: self._report_slow_upload(Future()))  # unless the process has exited by then

    def _report_slow_upload(self, upload: Future[None]) -> None:
        if not wait([upload], SCRIPT_WAIT_S).done:
            logger.info(
                "notice: waiting for the last upload to Weights & Biases; if that exceeds WANDB_FINISH_TIMEOUT, send "
                f"the rest with `wandb sync {Path(self.handle.dir).parent}`"
            )


def _is_training() -> bool:
    return launch_context.has_begun and not (launch_context.has_finished or launch_context.is_between_trainings)


def _in_background(call: Callable[[], Any]) -> Future[Any]:
    """Run a call after all earlier ones, because a process can't open a run that it is still closing."""
    return _worker(os.getpid()).submit(call)


@cache
def _worker(pid: int) -> DaemonThreadPool:
    """Return the background thread of a process. A fork needs its own."""
    return DaemonThreadPool("wandb", max_workers=1)
