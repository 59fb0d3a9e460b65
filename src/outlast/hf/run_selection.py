"""The options and the directory with which a `Trainer.train` call opens its run."""

from collections.abc import Sequence
from functools import cache, partial
from pathlib import Path
from typing import Any

from outlast.config.context.training_context import TrainingContext
from outlast.config.sources.precedence import Candidate, Origin
from outlast.config.store_urls import training_location
from outlast.core.parallel import Ranks
from outlast.core.run_dir.run_identity import INITIAL_STATE
from outlast.frameworks.interface import IntegrationRun
from outlast.frameworks.reopening import may_reopen
from outlast.frameworks.resume_check import Experiment, skip_finished_runs
from outlast.hf.batches.step_loader import StepLoader
from outlast.hf.starting_point import StartingPoint
from outlast.hf.step import gradient_access
from outlast.hf.subclasses import trl


class RunSelector:
    """Translates the trainer's arguments and `resume_from_checkpoint` into the run that it starts or continues.

    Args:
        trainer: The trainer that was passed to `survive`.
        context: What the launch means for this training.
        starting_point: The run's starting point.
        resumes: The argument `resume_from_checkpoint`, or False.
        ranks: The ranks of this group.
    """

    def __init__(
        self, trainer: Any, context: TrainingContext, starting_point: StartingPoint, resumes: str | bool, ranks: Ranks
    ) -> None:
        self._trainer = trainer
        self._context = context
        self._starting_point = starting_point
        self._resumes = resumes
        self._ranks = ranks

    def open(self, steps: StepLoader, objects: Sequence[Any]) -> IntegrationRun:
        """Return the run of the trainer's model and other stateful objects, which has yet to be entered."""
        t = self._trainer
        find_obstacle = partial(gradient_access.find_obstacle, t, t.accelerator.backward)
        run_dir = self._starting_point.run_dir
        options = self._options(steps)
        # On a restart, a script may ask to resume both trainings. Otherwise, that continues the first one's run.
        is_separate = not self._resumes or Path(training_location(run_dir, 2)).exists()
        if is_separate and not self._starting_point.checkpoint:
            experiment = cache(partial(Experiment, t.model, *objects, **options))
            run_dir = skip_finished_runs(run_dir, options, lambda path: experiment().differences(path))
        return IntegrationRun.open(run_dir, t.model, objects, options, find_obstacle)

    def _options(self, steps: StepLoader) -> dict[str, Any]:
        t = self._trainer
        num_steps = t.state.max_steps - steps.prior_steps
        options: dict[str, Any] = {"steps": num_steps, "microbatches": steps.num_microbatches, "seed": t.args.seed}
        if not trl.is_reproducible(t):
            options["check"] = "buffers"
        if t.args.save_strategy == "steps" and t.state.save_steps:
            options["checkpoint_every"] = self._save_interval()
        reopens = self._ranks.first(bool(self._resumes) and may_reopen(self._context))
        options |= {"resume": reopens, "check_data": True, **t._run_options}
        is_found_on_disk = self._resumes is not True and self._context.plan.outputs  # another host may find none
        if reopens or (self._resumes and not is_found_on_disk):
            # As in transformers, there may be more steps now, and the initial weights don't matter.
            options["allow_change"] = [*options.get("allow_change", ()), "steps", INITIAL_STATE]
        options["steps"] += self._ranks.first(self._starting_point.abandoned_steps(reopens))
        return {name: value for name, value in options.items() if name not in trl.OPTIONS}

    def _save_interval(self) -> Candidate:
        """Return `save_steps`. If a script sets it and calls `survive`, it counts as an argument of that call."""
        args = self._trainer.args
        steps = int(self._trainer.state.save_steps)
        is_argument = not self._context.is_unmodified and args.save_steps != type(args).save_steps
        origin = Origin.SCRIPT if is_argument else Origin.TRAINER
        return Candidate("checkpoint.interval", steps, origin, f"save_steps={args.save_steps}")
