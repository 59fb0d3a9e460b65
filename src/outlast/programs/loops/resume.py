"""Decides what a process makes of the checkpoint that it has loaded, given what the user has changed since."""

from collections.abc import Mapping
from typing import Any

from outlast.config.context import remedies
from outlast.core.checkpoint.state_dict import StoredState
from outlast.core.run_dir.job_description import JOB
from outlast.core.run_dir.run_identity import CODE, STEPS, describe_changes
from outlast.errors import UserError
from outlast.programs.job_setup import check_code, has_finished_in_launch
from outlast.programs.loops.changed_batches import with_own_random_numbers
from outlast.programs.loops.changed_settings import InitialSettings, SettingChanges
from outlast.programs.loops.extension import Extension, has_later_training, rewound_to
from outlast.programs.loops.first_start import ScriptStart, check_start, names_with_other_start, restore_numbers
from outlast.programs.loops.position import Place
from outlast.programs.loops.session import Session
from outlast.programs.loops.state import ScriptState


class ScriptResume:
    """One process's resume. All ranks construct and call it together.

    Args:
        session: The training's session.
        state: The script's state, which has loaded a checkpoint.
        rngs_at_entry: The RNG states with which the script has reached its loop.

    Attributes:
        loaded: The checkpoint's position.
        place: The place to which the script returns.
        is_changed: Whether the user has changed a setting, or has allowed a change that the run hadn't.
        stored_ranks: The number of ranks that have written the checkpoint.
        extension: Exists while it isn't known whether the script makes a finished run longer.

    Raises:
        UserError: The run is finished, and can't be extended or has other code.
    """

    def __init__(self, session: Session, state: ScriptState, rngs_at_entry: Mapping[str, Any]) -> None:
        assert state.loaded and state.stored
        self._engine = engine = session.engine
        self._state = state
        self._stored = state.stored
        self.loaded = loaded = state.loaded
        self._changes = engine.checkpoints.loader.changes
        self._settings: SettingChanges | None = None
        allowed = engine.config.checkpoint.allow_change
        new_permissions = {*allowed}.difference(self._stored.facts.get(JOB, {}).get("allow_change", ()))
        self.is_changed = bool(self._changes or new_permissions)
        self._asks_for_steps = STEPS in new_permissions and CODE not in allowed
        self.stored_ranks: int = self._stored.facts["ranks"]

        self.place: Place = loaded
        self.extension: Extension | None = None
        if loaded.ending and (self._changes or STEPS in allowed):
            self._try_extension(session)
        if not self.extension:
            self.check_code()
        if self.stored_ranks != engine.ranks.size:
            self.place = with_own_random_numbers(self.place, engine, rngs_at_entry)

    def _try_extension(self, session: Session) -> None:
        engine = self._engine
        exit = self.loaded.exit
        if engine.ranks.first(has_finished_in_launch(engine)):  # the script has just had its say
            return
        # The way back has collectives, so the ranks must take the same one.
        ways = engine.ranks.all(exit and [exit.test, len(exit.loops)])
        if exit and all(way == ways[0] for way in ways):
            self.place = exit
            self.extension = Extension(engine, exit, session.reopen)
        elif self._asks_for_steps and not has_later_training(engine):
            raise UserError(
                f"the run in {engine.run_dir} is finished, and can't be extended, because its checkpoint lacks the "
                "state in which the script decided to end: start a new run from its weights in another directory "
                f"or store; to run only the code after training again: {remedies.allow_change([CODE])}"
            )

    def check_code(self) -> None:
        """Compare the code and the settings with those of the run, if that stays finished.

        Raises:
            UserError: They differ, although the script has exited with 0.
        """
        # A change may be meant for a later training, which then decides.
        is_unused = self.loaded.ending and self._changes and not has_later_training(self._engine)
        check_code(self._engine, describe_changes(self._changes) if is_unused else "")

    def compare_start(self, start: ScriptStart, settings: InitialSettings) -> tuple[ScriptStart, InitialSettings]:
        """Compare how the script has reached its loop with the run's start, and return what counts as that from now on.

        Raises:
            UserError: The checkpoint doesn't fit.
        """
        engine = self._engine
        program = self._state.tracker.program
        first = self.loaded.first_start
        stored = self.loaded.settings or settings.before({key: (old, new) for key, (old, new) in self._changes.items()})
        has_same_weights = first.weights == start.weights
        has_other_ranks = self.stored_ranks != engine.ranks.size  # the hash of the weights depends on their number
        if not has_other_ranks:
            check_start(program, first, start, engine.config.checkpoint.allow_change)
        if not (has_same_weights or has_other_ranks or (self._changes and first.hides_files)):
            engine.log(restore_numbers(program, first))
            if not self._changes:  # the script has loaded another checkpoint, so its other settings mean nothing
                return first, stored
        elif self.is_changed and not has_other_ranks:
            self._name_overwritten(first)
        if self.loaded.ending and not self.extension:
            return first, stored
        self._settings = SettingChanges(self._state.objects, stored, settings, self.is_changed and has_same_weights)
        self._settings.follow_schedules(self._stored_at_place(), may_have_other_functions=self.is_changed)
        report = self._state.tracker.report
        report(self._settings.new_buffers, "the script sets another value for the buffer {}")
        if has_same_weights:
            report(sorted(self._settings.random_buffers), "notice: the checkpoint replaces the new initial value of {}")
        is_new_start = has_other_ranks or (self.is_changed and first.hides_files)
        return start if is_new_start else first, self._settings.settings

    def _name_overwritten(self, first: ScriptStart) -> None:
        tracker = self._state.tracker
        recorded = {record.name for record in tracker.loaded.records} if tracker.loaded else ()
        names = [name for name in names_with_other_start(tracker.program, first) if name in recorded]
        tracker.report(names, "notice: training has changed {}, so the script's new initial value has no effect")

    def _stored_at_place(self) -> StoredState:
        return rewound_to(self.extension.exit, self._stored) if self.extension else self._stored

    def load_objects(self) -> None:
        """Load the objects as they were at `place`, with the script's new settings."""
        stored = self._stored_at_place()
        self._state.load_objects(self._settings.applied_to(stored) if self._settings else stored)
        if self._settings:
            self._settings.after_load()

    def restore_values(self) -> None:
        """Give the script the values that it had at `place`."""
        self._state.tracker.restore(self.extension.exit.moment if self.extension else None)

    def withdraw_trainer_stop(self) -> None:
        """Let a finished trainer decide again. A callback's stop stands, unless the user asks for more steps."""
        allowed = self._engine.config.checkpoint.allow_change
        # Unlike `_asks_for_steps`, this also holds when the flag is repeated for a further change.
        overrides_callbacks = self.is_changed and STEPS in allowed and CODE not in allowed
        if self.extension and (self.extension.exit.has_flagged_limit or overrides_callbacks):
            self._state.trainer.withdraw_stop()

    def begin_extension(self) -> None:
        """Make the finished run longer, because the script has made another update; see `Extension.begin`."""
        assert self.extension
        extension, self.extension = self.extension, None
        extension.begin()

    def give_up_extension(self) -> None:
        """Return to the run's end, because the script has left its loops without another update.

        Raises:
            UserError: The user has changed something, but hasn't asked to keep that run's weights.
        """
        engine = self._engine
        assert self.extension
        self.extension.on_pass_end()
        if self._asks_for_steps and not has_later_training(engine):
            raise UserError(
                f"--allow-change {STEPS} is given, but the script makes no step after step {engine.step}, with which "
                f"the run in {engine.run_dir} has finished: give it a greater length, or use another directory or "
                f"store; to run only the code after training again: {remedies.allow_change([CODE])}"
            )
        self.check_code()
        self.extension = self._settings = None
        self.place = self.loaded
        self.load_objects()
        self.restore_values()
