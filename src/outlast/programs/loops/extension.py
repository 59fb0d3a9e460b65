"""Makes a finished run longer.

Only the script knows whether its new arguments ask for more steps. So the last checkpoint also has the place at which
the script first decided to stop after its last update: an `if` statement that ends a loop (`exit_tests.py`), or else
the end of the outermost loop. What the script has done since, such as the end of an incomplete epoch, would have come
later in a longer run, so the values, the RNGs and the schedulers at that place are recorded too.

A launch with a change returns there, and lets the script decide again. The run stays finished until the script makes
another update. If it leaves its loops without one, it gets the final state back. A trainer keeps its decision in a
flag, which `trainer_adapters.py` clears.
"""

import copy
import json
from collections.abc import Callable
from dataclasses import replace

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from outlast.config.context import remedies
from outlast.config.context.launch_context import launch_context
from outlast.core.checkpoint.serialization import flatten
from outlast.core.checkpoint.state_dict import StoredState, fast_digest
from outlast.core.engine.engine import Engine
from outlast.core.parallel import Ranks
from outlast.core.run_dir import checkpoint_files
from outlast.core.run_dir.job_description import DATA
from outlast.errors import UserError
from outlast.programs.effects.muted_output import MutedOutput
from outlast.programs.job_setup import check_code, has_checkpoint
from outlast.programs.loops.position import LoopExit, Place
from outlast.programs.loops.trainer_adapters import TrainerAdapter
from outlast.programs.state.stateful_objects import StatefulObjects
from outlast.programs.state.tensor_inventory import buffers, submodules


class LastExit:
    """Keeps the first `LoopExit` since the script's last update.

    Args:
        objects: The script's objects.
        trainer: The adapter of its trainer.
        count_updates: Returns how many updates this process has made.
    """

    def __init__(self, objects: StatefulObjects, trainer: TrainerAdapter, count_updates: Callable[[], int]) -> None:
        self._objects = objects
        self._trainer = trainer
        self._count_updates = count_updates
        self._exit: LoopExit | None = None
        self._recorded_at = self._left_early_at = -1

    @property
    def exit(self) -> LoopExit | None:
        """The recorded exit, unless the script has made another update since."""
        return self._exit if self._recorded_at == self._count_updates() else None

    @property
    def moments(self) -> list[int]:
        """The numbers of the moments that it needs."""
        return [*self.exit.rngs_at_moments] if self.exit else []

    def adopt(self, exit: LoopExit | None) -> None:
        """Keep the exit that an earlier process has recorded since the last update."""
        self._exit = exit
        self._recorded_at = self._count_updates()

    def note_early_exit(self) -> None:
        """Note that the script leaves a loop which hasn't run out."""
        self._left_early_at = self._count_updates()

    def record(self, place: Place, test: str | None) -> None:
        """Record an exit that the script is about to take. The newest moment of its place has the present values."""
        self._recorded_at = self._count_updates()
        objects = self._objects
        scheduled = {key: each for key, each in objects.named.items() if isinstance(each, Optimizer | LRScheduler)}
        schedules = {key: flatten(each.state_dict(), key, {}, objects.references) for key, each in scheduled.items()}
        self._exit = LoopExit(
            **vars(replace(place, loops=[*map(copy.copy, place.loops)])),
            test=test,
            moment=max(place.rngs_at_moments),
            schedules=json.dumps(schedules),
            in_eval_mode=[name for name, module in submodules(objects.named_modules).items() if not module.training],
            weights=self._hash_weights() if test or len(place.loops) > 1 else "",
            follows_early_exit=self._left_early_at == self._recorded_at,
            has_flagged_limit=self._trainer.has_flagged_limit(),
        )

    def check_weights(self) -> None:
        """Drop the exit if the script has changed its weights since, as by loading the best ones. Those aren't kept."""
        if self.exit and self.exit.weights not in ("", self._hash_weights()):
            self._exit = None

    def _hash_weights(self) -> str:
        objects = self._objects
        return fast_digest(objects.parameters() | buffers(objects.tree.buffer_owners())[0], Ranks())


def rewound_to(exit: LoopExit, stored: StoredState) -> StoredState:
    """Return a run's last checkpoint with the states that its objects had at its exit."""
    plain = stored.facts["plain"] | json.loads(exit.schedules)
    layout = stored.facts["layout"] | {"in_eval_mode": exit.in_eval_mode}
    return replace(stored, facts={**stored.facts, "plain": plain, "layout": layout})


class Extension:
    """This process's attempt to continue a finished run. All ranks call it together.

    Args:
        engine: The training's engine, which has loaded the last checkpoint.
        exit: That checkpoint's exit.
        reopen: Makes the engine's run open-ended again.
    """

    def __init__(self, engine: Engine, exit: LoopExit, reopen: Callable[[], None]) -> None:
        self._engine = engine
        self._reopen = reopen
        self.exit = exit
        self._has_left_again = self._repeats_end = False
        self._is_routine = exit.loops[0].num_early_exits > int(exit.follows_early_exit)
        """Whether the script has left earlier epochs early too, so that this has nothing to do with its length."""
        self.muted_output = MutedOutput()

    def on_exit(self, is_inner: bool) -> None:
        """Note that the script takes an exit again. The rest of the outermost pass has run before, so it is muted."""
        self._has_left_again |= is_inner
        if not self._repeats_end:
            self._repeats_end = True
            self.muted_output.begin()

    def on_pass_end(self) -> None:
        """Note that the outermost pass has ended without an update, and undo what a repeated part of it has written."""
        if self._repeats_end:
            self._repeats_end = False
            self.muted_output.discard()
            if files := self._engine.launcher.files:
                files.arrive_again(self._engine.ranks)

    def begin(self) -> None:
        """Mark the run as unfinished, because the script has made another update.

        Raises:
            UserError: One of the script's later trainings has begun, and may depend on this one's weights. Or a longer
                run wouldn't have left its last epoch early.
        """
        engine = self._engine
        self.muted_output.discard()
        has_left_early = self._has_left_again or self.exit.follows_early_exit
        if (
            engine.ranks.any(has_left_early and not self._is_routine)
            and DATA not in engine.config.checkpoint.allow_change
        ):
            raise UserError(
                f"the finished run in {engine.run_dir} has left its last epoch early, and can't continue inside it, so "
                "it wouldn't become the run of the new length: start a new run in another directory or store; to "
                f"continue with the next epoch: {remedies.allow_change([*engine.config.checkpoint.allow_change, DATA])}"
            )
        if has_later_training(engine):
            raise UserError(
                f"the script would train beyond step {engine.step} in the finished run in {engine.run_dir}, but its "
                "next training has already begun: give this one its former length, or use another directory or store"
            )
        self._reopen()
        check_code(engine)
        if engine.ranks.rank == 0:
            checkpoint_files.unmark_done(engine.run_dir)
        engine.checkpoints.emit_event("reopen", engine.step)
        engine.log(f"extending the run, which had finished at step {engine.step}")


def has_later_training(engine: Engine) -> bool:
    """Return whether the script's next training has a checkpoint. All ranks call this together."""
    return engine.ranks.wait_first(lambda: has_checkpoint(launch_context.training + 1))
