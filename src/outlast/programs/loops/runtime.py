"""What a rewritten loop calls; `source._wrap` shows where. It begins and ends trainings, and moves their cursors."""

import inspect
import itertools
import os
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import wraps
from types import FrameType, TracebackType
from typing import Any, Concatenate, Literal, NoReturn, ParamSpec, Self

from outlast.config.context.launch_context import launch_context
from outlast.config.context.loop_plan import LoopPlan, LoopSite, Nest
from outlast.config.context.remedies import OWN_RESUME_REMEDY
from outlast.core.lifecycle.outcome import Ended
from outlast.errors import UserError, exit_for_error, exit_on_user_error
from outlast.programs.data.positions.loader_positions import LoaderPositions
from outlast.programs.loops.caller_items import CallerItems
from outlast.programs.loops.collected_items import is_collected
from outlast.programs.loops.header_generators import loops_behind, with_loops_behind
from outlast.programs.loops.instrumentation import sites_of
from outlast.programs.loops.probes import Probes
from outlast.programs.loops.training import ScriptTraining
from outlast.utils.code_events import watch_code
from outlast.utils.messages.log import logger
from outlast.utils.messages.startup_notices import StartupNotice
from outlast.utils.user_sources import is_user_module

Ending = Literal["exhausted", "break", "return", "exit", "exception"]
"""How a script can leave its outermost loop, other than by a failure. A finished run leaves it in the same way."""

P = ParamSpec("P")


class LoopRuntime:
    """Gives each execution of a rewritten loop its handle.

    Args:
        plan: Names the loops that train.
        loaders: The positions of the script's loaders.
        probes: Tells the real trainings from trials.
        start_again: Starts the script again with another plan.
        before_training: Called just before a training begins.

    Attributes:
        training: The training whose outermost loop is open, if any.
        interruption: The first stop or error that outlast has raised in that training. The script may have caught it.
        open_loops: The handles of that training's open loops, outermost first.
    """

    def __init__(
        self,
        plan: LoopPlan,
        loaders: LoaderPositions,
        probes: Probes,
        start_again: Callable[[LoopPlan], NoReturn],
        before_training: Callable[[], None] = lambda: None,
    ) -> None:
        self._plan = plan
        self._sites = sites_of(plan.nests)
        self._loaders = loaders
        self._probes = probes
        self._start_again = start_again
        self._before_training = before_training
        self._pid = os.getpid()
        self._nest: Nest = ()
        self._packages = set[str]()
        self._settled_nests = set[Nest]()
        """The nests that have had steps, or are about to, and so can't change any more."""
        self._thread = 0
        self.training: ScriptTraining | None = None
        self.interruption: BaseException | None = None
        self.open_loops = list[TrainingLoop]()

    def enter(self, number: int, has_exit_test: bool) -> "PlainLoop":
        """Return the handle of a loop that is about to evaluate its header."""
        site = self._sites[number]
        if os.getpid() != self._pid:
            return PlainLoop()
        if self.training:
            depth = len(self.training.cursor.positions)
            is_next = threading.get_ident() == self._thread and self._nest[depth : depth + 1] == (site,)
            self.training.has_inner_exit_test |= is_next and has_exit_test
            return TrainingLoop(self, self.training, site) if is_next else PlainLoop()
        nest = next((nest for nest in self._plan.nests if nest[0] == site), None)
        if nest is None or launch_context.is_probing or launch_context.is_spawning_parent:
            return PlainLoop()
        with exit_on_user_error():
            if self._probes.is_probe():
                return ProbeLoop()
        launch_context.pending_end.close()
        self._probes.before_training()
        if launch_context.has_begun and not launch_context.is_between_trainings:
            return PlainLoop()
        return OutermostLoop(self, self._begin_training(nest), site)

    def is_caller(self, site: LoopSite) -> bool:
        """Return whether a loop drives the generator in which the next loops are."""
        return site in self._plan.callers and site != self._nest[-1]  # another nest may share the loop

    def settle_nest(self) -> None:
        """Start again if a header's generator takes part in the training, once all loops have their first items."""
        training = self.training
        if self._nest in self._settled_nests or not (training and training.cursor.is_innermost):
            return
        self._settled_nests.add(self._nest)
        behind = dict[LoopSite, Nest]()
        for depth, loop in enumerate(self.open_loops):
            if self.is_caller(loop.site) or loop.is_in_generator:
                continue
            sites = loops_behind(training.headers[depth], self._packages, is_innermost=loop is self.open_loops[-1])
            if sites:
                behind[loop.site] = sites
        plan = with_loops_behind(self._plan, self._nest, behind)
        if plan != self._plan and not training.step:
            message = f"outlast: the script also trains in the generator of {' and of '.join(map(str, behind))}"
            logger.info(StartupNotice("found_loops", message))
            self._start_again(plan)

    def on_yield(self, frame: FrameType) -> None:
        """Check what a generator with training loops yields to."""
        for loop in self.open_loops:
            loop.check_yield(frame)

    @contextmanager
    def interrupting(self) -> Iterator[None]:
        """Context manager for a call from the script, which raises an earlier interruption again."""
        if self.interruption:
            raise self.interruption
        try:
            yield
        except (UserError, Ended) as e:
            self.interruption = e
            raise

    def end_training(self, error: BaseException | None) -> None:
        """Close the training. If it has ended with a `UserError`, report that and raise `SystemExit`."""
        training, self.training = self.training, None
        if training:
            if training.step:
                self._settled_nests.add(self._nest)
            self._probes.on_end(training.step, training.is_resumed)
            training.close(error)
        if isinstance(error, UserError):
            raise exit_for_error(error) from None

    def _begin_training(self, nest: Nest) -> ScriptTraining:
        if launch_context.is_between_trainings and launch_context.script_end:
            launch_context.script_end.begin_next()
        self._probes.on_begin()
        self._nest = nest
        self._thread = threading.get_ident()
        self._packages = packages = {site.module.partition(".")[0] for site in nest if not is_user_module(site.module)}
        try:
            self._before_training()
            launch_context.has_begun = launch_context.is_unmodified = True
            self.training = training = ScriptTraining(nest, packages, self._loaders, self._plan.is_manual(nest))
            training.start()
            if training.is_resumed:
                self._settled_nests.add(nest)
        except BaseException as e:
            self.end_training(e)
            raise
        return training


class PlainLoop:
    """The handle of a loop that runs as if it hadn't been rewritten, such as one that only evaluates.

    Attributes:
        has_ended: Whether an earlier process has run the loop to its end, so that it is skipped.
        is_exhausted: Whether it has run out of items or failed its test, so that its `else` clause runs.
        is_collected: Whether it keeps what its generator yields until its end; see `collected_items.py`.
    """

    has_ended = False
    is_exhausted = False
    is_collected = False

    def __enter__(self) -> "PlainLoop":
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        pass

    def stand_ins(self, always_yields: bool) -> Iterable[None]:
        """Return what the loop's generator yields before the loop begins, given whether each pass has a `yield`."""
        return ()

    def collected_items(self) -> Iterable[Any]:
        """Return what it yields when the loop has ended."""
        return ()

    def iterate(self, iterable: Iterable[Any]) -> Iterable[Any]:
        """Return what a `for` loop iterates over, given the value of its header."""
        return iterable

    def is_repeating_pass(self) -> bool:
        """Return whether a `while` loop enters its body without its test, which that pass has passed before."""
        return False

    def begin_pass(self) -> None:
        """Note that the loop begins its body."""

    @property
    def target(self) -> str | None:
        """The key of the exit test to which this pass skips, if any; see `exit_tests.py`."""
        return None

    def reaches(self, test: str | None) -> bool:
        """Return whether to evaluate the condition of an exit test, or that of an `if` statement around one."""
        return True

    def leaves(self, test: str) -> bool:
        """Note that the condition of an exit test is true, and return that."""
        return True

    def exhaust(self) -> None:
        """Note that the loop has ended without `break`."""
        self.is_exhausted = True

    def returning(self, value: Any = None) -> Any:
        """Note that the loop's function returns a value, and return that."""
        return value


class ProbeLoop(PlainLoop):
    """The handle of the outermost loop of a probe, whose updates are no training."""

    def __enter__(self) -> PlainLoop:
        launch_context.is_probing = True
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        launch_context.is_probing = False


def _interrupting[**P, T](method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    @wraps(method)
    def call(loop: Any, *args: P.args, **kwargs: P.kwargs) -> T:
        with loop.runtime.interrupting():
            return method(loop, *args, **kwargs)

    return call


class TrainingLoop(PlainLoop):
    """The handle of a loop that is the next of the training's nest."""

    def __init__(self, runtime: LoopRuntime, training: ScriptTraining, site: LoopSite) -> None:
        self.runtime = runtime
        self.site = site
        self._training = training
        self._cursor = training.cursor
        self._is_open = False
        self._items: Iterator[Any] | None = None
        callers = [loop._items for loop in runtime.open_loops if isinstance(loop._items, CallerItems)]
        self._caller = callers[-1] if callers else None
        """The items of the loop that gets what this one yields."""
        frame = sys._getframe(2)  # the script's, which has called `LoopRuntime.enter`
        self._frame_id = id(frame)
        self._count_at_yield = -1
        self.is_in_generator = bool(frame.f_code.co_flags & inspect.CO_GENERATOR)
        if self.is_in_generator:
            watch_code(frame.f_code, {sys.monitoring.events.PY_YIELD: runtime.on_yield})

    @_interrupting
    def __enter__(self) -> PlainLoop:
        # The caller's body may have the next loops, during which the generator isn't on the stack.
        generator = sys._getframe(2) if self.is_in_generator and self._caller else None
        self._is_open = self._training.enter_loop(generator)
        if not self._is_open:
            return PlainLoop()
        self._position = self._cursor.positions[-1]
        self.runtime.open_loops.append(self)
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        if not self._is_open:
            return
        try:
            # What follows a loop may be an epoch's end. But one with a single pass, as over a list of optimizers, is
            # only a part of a step.
            is_part_of_step = self.is_exhausted and self._position.num_passes == 1 and len(self._cursor.positions) > 1
            steps = self._training.steps_after_stop
            if steps and not is_part_of_step:  # whatever has ended the loop, that isn't part of the run
                with self.runtime.interrupting():
                    steps.end()
            if self._cursor.is_returning and (error is None or _is_clean_exit(error)):
                with self.runtime.interrupting():
                    raise self._cursor.lost_way()
        finally:
            if not self.is_exhausted:
                self._training.last_exit.note_early_exit()
            while self._is_open:  # a caller may leave its generator's loops suspended
                loop = self.runtime.open_loops.pop()
                loop._is_open = False
                loop._items = loop._caller = None
                self._training.leave_loop(loop.is_exhausted)

    def stand_ins(self, always_yields: bool) -> Iterable[None]:
        is_collected = any(loop.is_collected and loop._frame_id == self._frame_id for loop in self.runtime.open_loops)
        has_caller = self._caller and self._caller.is_ready
        if always_yields and not (has_caller or is_collected):  # the first yield may be hours away
            self._reject_caller()
        return self._caller.stand_ins(self._position.num_yields) if self._caller else ()

    def check_yield(self, frame: FrameType) -> None:
        """Reject a yield from this loop's frame, unless a resume could bring its caller to the same item."""
        if id(frame) != self._frame_id:
            return
        if not (self._caller and self._caller.is_ready and self._caller.count != self._count_at_yield):
            self._reject_caller()
        self._count_at_yield = self._caller.count

    @_interrupting
    def iterate(self, iterable: Iterable[Any]) -> Self:
        """Return what a `for` loop iterates over. A resumed one gets only its remaining items."""
        if self.runtime.is_caller(self.site):
            self._cursor.request()
            self._cursor.begin_pass()
            self._items = CallerItems(iterable)
        else:
            self._items = self._training.items_of(iterable)
        return self

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        if self._items is None:  # the generator has outlived its caller
            self._reject_caller()
        if self._caller:
            self._position.num_yields = self._caller.count
        if isinstance(self._items, CallerItems):
            return next(self._items)
        self._request()
        item = next(self._items)
        self._training.note_item(item)
        return item

    def is_repeating_pass(self) -> bool:
        if self._is_open and self._items is None:
            self.iterate(itertools.repeat(None))
        next(self)
        return self._cursor.is_returning

    @_interrupting
    def begin_pass(self) -> None:
        if not isinstance(self._items, CallerItems):
            self._cursor.begin_pass()
            self.runtime.settle_nest()

    @property
    def target(self) -> str | None:
        return self._cursor.target_test

    @_interrupting
    def reaches(self, test: str | None) -> bool:
        if test and test == self.target:
            self._cursor.arrive()
        return not self.target

    @_interrupting
    def leaves(self, test: str) -> bool:
        self._note_exit(test)
        return True

    @_interrupting
    def exhaust(self) -> None:
        super().exhaust()
        self._training.on_inner_loop_end()

    @_interrupting
    def _request(self) -> None:
        self._cursor.request()

    def _note_exit(self, test: str | None) -> None:
        # A longer run couldn't continue here, because that would take both the generator and its caller.
        if not (self._caller or isinstance(self._items, CallerItems)):
            self._training.on_exit(test)

    def _reject_caller(self) -> NoReturn:
        with self.runtime.interrupting():
            raise UserError(
                f"the training loop {self.site} yields to code that a resume can't repeat: expected one `for` "
                "statement that takes all of its generator's items, directly or through enumerate, zip or islice. "
                f"{OWN_RESUME_REMEDY}"
            )


class OutermostLoop(TrainingLoop):
    """The handle of the loop with which a training begins and ends."""

    @property
    def has_returned(self) -> bool:
        """Whether the earlier process that has ended the loop did so with `return`."""
        return self._training.ending == "return"

    @property
    def result(self) -> Any:
        """The value that it has returned."""
        return self._training.returned.get("value")

    def __enter__(self) -> PlainLoop:
        self._ending: Ending = "break"
        self.has_ended = bool(self._training.ending)
        self.is_exhausted = self._training.ending == "exhausted"
        self.is_collected = self.is_in_generator and is_collected(sys._getframe(1))
        self._is_yielding_items = False
        return self if self.has_ended else super().__enter__()

    def collect(self, item: Any = None) -> None:
        """Keep an item in place of yielding it."""
        self._training.returned.setdefault("yielded", []).append(item)

    def collected_items(self) -> Iterable[Any]:
        self._is_yielding_items = self.is_collected
        return self._training.returned.get("yielded", ())

    def check_yield(self, frame: FrameType) -> None:
        if not self._is_yielding_items:
            super().check_yield(frame)

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        """Finish the run, unless the loop has ended with a failure. A finished run's loop is left as it was then."""
        failure = error
        to_raise: BaseException | None = None
        try:
            super().__exit__(kind, error, trace)
            with self.runtime.interrupting():
                if self.has_ended:
                    to_raise = self._earlier_exception()
                ending = self._ending_by(error)
                if ending:
                    self._training.finish(ending)
                    failure = None
        except (UserError, Ended, KeyboardInterrupt) as e:
            failure = to_raise = e
        self.runtime.end_training(failure)
        if to_raise is not None and to_raise is not error:
            raise to_raise

    def _ending_by(self, error: BaseException | None) -> Ending | None:
        if error is None:
            return self._ending
        if _is_clean_exit(error):
            return "exit"
        return "exception" if self._training.end_with(error) else None

    def _earlier_exception(self) -> BaseException | None:
        if self._training.ending == "exception":
            return self._training.earlier_exception()
        return SystemExit() if self._training.ending == "exit" else None

    @_interrupting
    def exhaust(self) -> None:
        self.is_exhausted = True
        self._note_exit(test=None)
        self._ending = "exhausted"

    def returning(self, value: Any = None) -> Any:
        self._ending = "return"
        self._training.returned["value"] = value
        return value


def _is_clean_exit(error: BaseException) -> bool:
    return type(error) is SystemExit and not error.code
