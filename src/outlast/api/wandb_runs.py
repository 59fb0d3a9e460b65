"""Gives all processes of a launched program one Weights & Biases run, which only the leader keeps open."""

import functools
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from outlast.engine.run_context import RunContext
from outlast.state.storage.script_start import first_value
from outlast.utils.rank_env import RankEnv

opened: list["SharedRun"] = []
"""The runs that the program has opened in this process."""


def share_runs(records: Path, store: str, given: str | None, wandb: Any) -> None:
    """Make each call of `wandb.init` continue the run that the same call opened in the first process.

    Args:
        records: A directory in the run directory.
        store: The checkpoint store, or "".
        given: The launch's `WANDB_RUN_ID`, which always applies. An id that the script sets may be random.
        wandb: The `wandb` module.
    """
    from outlast.state.storage.tracker_ids import first_id, new_id  # it loads the code for stores

    init = wandb.init

    @functools.wraps(init)
    def init_shared(*args: Any, **kwargs: Any) -> Any:
        if kwargs.get("fork_from") or kwargs.get("resume_from"):  # neither can be combined with `resume`
            return init(*args, **kwargs)
        own = kwargs.get("id") or os.environ.get("WANDB_RUN_ID")
        call = f"{RankEnv.from_env().rank}-{len(opened)}"
        first = first_value(records, f"wandb-{call}", own or f"{new_id(records.parent)}-{call}")
        shared = first_id(store, f"wandb-{call}", str(first))
        run_id = given if given and own == given else shared
        resume = functools.partial(init, *args, **kwargs | {"id": run_id, "resume": "allow"})
        previous, run = wandb.run, resume()
        if run is not previous:
            opened.append(SharedRun(wandb, run, resume))
        return run

    wandb.init = init_shared


def follow_leader(context: RunContext, is_leader: bool) -> None:
    """Open the program's current run if this group leads, and otherwise replace it with a disabled one."""
    for each in opened:
        if each.is_open != is_leader and each.is_current:
            with context.coordinator.busy():
                each.switch(is_leader, context.log)


class SharedRun:
    """A run that is closed while another group leads, because a writer learns the run's position only on opening it.

    Args:
        wandb: The `wandb` module.
        run: The result of the program's `wandb.init`.
        resume: Repeats that call.
    """

    is_open = True

    def __init__(self, wandb: Any, run: Any, resume: Callable[..., Any]) -> None:
        self._wandb, self._runs, self._resume, self._metrics = wandb, [run], resume, list[Any]()
        self._record_metrics(run)

    @property
    def is_current(self) -> bool:
        """Whether `wandb.log` writes to this run, which the program then hasn't finished."""
        return self._wandb.run is self._runs[-1]

    def switch(self, is_open: bool, log: Callable[[str], None]) -> None:
        """Finish the run, and continue with an open or a disabled one that has the same config and metrics."""
        self.is_open, config = is_open, dict(self._runs[-1].config)
        self._runs[-1].finish()
        try:
            run = self._resume(config=config, **({} if is_open else {"mode": "disabled"}))
        except self._wandb.Error as e:
            log(f"warning: metrics are not sent to Weights & Biases: {e}")
            run = self._resume(config=config, mode="disabled")
        for args, kwargs in self._metrics:
            run.define_metric(*args, **kwargs)
        self._record_metrics(run)
        for earlier in self._runs:  # the program and its loggers still hold these
            earlier.__class__, earlier.__dict__ = type(run), vars(run)
        self._runs.append(run)

    def _record_metrics(self, run: Any) -> None:
        define = run.define_metric

        def define_metric(*args: Any, **kwargs: Any) -> Any:
            self._metrics.append((args, kwargs))
            return define(*args, **kwargs)

        run.define_metric, run.finish = define_metric, run.finish  # bound to this object, which wandb knows
        if self._wandb.run is run:
            self._wandb.define_metric = define_metric
