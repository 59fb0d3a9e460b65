"""One call of `Trainer.train`, which starts the run, keeps the callbacks synchronized with it, and ends it."""

import copy
import inspect
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import astuple
from functools import cache, partial
from pathlib import Path
from typing import Any

import torch
import transformers.trainer
from torch.utils.data import DataLoader

from outlast.api.collectives import checking_world_size_in_updates
from outlast.api.integrations.ddp_sampling import DdpSampling
from outlast.api.integrations.interface import IntegrationRun, is_extra
from outlast.api.integrations.reopening import may_reopen
from outlast.api.integrations.resume_check import Experiment, skip_finished_runs
from outlast.api.rank_agreement import broadcast_weights
from outlast.api.step import Step, StepChecked, clip_by_rows
from outlast.config.launch_context import training_location
from outlast.config.precedence import Candidate, Origin
from outlast.config.training_context import TrainingContext
from outlast.data.custom_iteration import overrides
from outlast.data.open_source import stored_metadata, was_read_by_index
from outlast.data.prepared_loader import PreparedLoader
from outlast.data.streams.counters import recording_counters
from outlast.effects.start_hook import undone_by
from outlast.errors import ConfigError, UserError, exit_on_user_error
from outlast.hf import fingerprint, fused_backward, gradient_access, trl
from outlast.hf.attributes import TrainerAttributes
from outlast.hf.checkpoint_dirs import CheckpointDirs
from outlast.hf.data import StepLoader
from outlast.hf.ddp_loader import split_batches
from outlast.hf.epochs import EpochHooks
from outlast.hf.leader_setup import LeaderSetup
from outlast.hf.main_metrics import MainMetrics
from outlast.hf.microbatches import MicrobatchRunner
from outlast.hf.rank_view import RankView
from outlast.hf.starting_point import StartingPoint
from outlast.hf.state import BestWeights, LogHistory, TrainerCounters
from outlast.hf.trl_buffer import indexed_loader, scale_generation_batch
from outlast.parallel import Ranks
from outlast.parallel.shards import full_tensor, reshard
from outlast.state.release_behavior import ReleaseBehavior
from outlast.state.storage.run_identity import INITIAL_STATE
from outlast.utils.batch_multiplier import batch_multiplier
from outlast.utils.patching import assigned, replaced
from outlast.utils.rank_env import RankEnv
from outlast.utils.startup_notices import StartupNotice


class Session:
    """Drives `outlast.run` during one `Trainer.train` call, by intercepting the trainer's callback events.

    An epoch's end and the next one's `on_epoch_begin` belong to the update of the epoch's last step.

    Args:
        trainer: The trainer that was passed to `survive`.
        context: What the launch means for this training.
        starting_point: The run's starting point.
        resumes: The argument `resume_from_checkpoint`, or False.
        stack: An exit stack that is closed when `train` returns.
    """

    run: IntegrationRun | None = None
    steps: StepLoader
    microbatches: MicrobatchRunner
    checkpoint_dirs: CheckpointDirs
    metrics: MainMetrics
    best: BestWeights | None = None
    wants_loader = False
    """Whether the trainer's loop is about to ask for its DataLoader."""
    _was_streamed = False

    def __init__(
        self,
        trainer: Any,
        context: TrainingContext,
        starting_point: StartingPoint,
        resumes: str | bool,
        stack: ExitStack,
    ) -> None:
        self.context = context
        self._trainer, self._starting_point, self._resumes, self._stack = trainer, starting_point, resumes, stack
        stack.enter_context(recording_counters(lambda: [(trainer.state, "global_step")]))
        self._run_context = stack.enter_context(ExitStack())
        self._has_begun = self._epoch_ends = self._was_leader = self._is_leader_group = False
        self._held_flags: tuple[bool, ...] = (False, False)
        self._call_event = self._replace(trainer.callback_handler, "call_event", self._on_event)
        self._args = {name: getattr(trainer.args, name) for name in ("ignore_data_skip", "eval_on_start")}
        trainer.args.ignore_data_skip = True  # batches are read by number
        stack.callback(vars(trainer.args).update, self._args)
        self.ranks = Ranks(RankEnv.from_env(), trainer.args.device) if torch.distributed.is_initialized() else Ranks()
        trainer.args.seed = self.ranks.first(trainer.args.seed)
        self.view = RankView(trainer, self.ranks.first(self._num_viewed_ranks()))
        # Restored afterwards, because the script may use the same arguments for another trainer or another call.
        accumulation = trainer.args.gradient_accumulation_steps * batch_multiplier() // self.view.num_ranks
        stack.enter_context(assigned(trainer.args, "gradient_accumulation_steps", accumulation))
        if self.view.num_ranks > 1:
            stack.enter_context(checking_world_size_in_updates())
        # A generation batch is that of all ranks, so its trainer reads and scales as one process that has them all.
        self.sampling = (
            DdpSampling()
            if trl.generates_completions(trainer)
            else DdpSampling(*self.ranks.first(astuple(DdpSampling.of_run(starting_point.run_dir, context))))
        )
        with exit_on_user_error():
            split_batches(trainer, self.sampling.num_ranks, stack)
        trl.keep_base_weights(trainer, stack)
        trl.close_abandoned_updates(trainer, stack)

    def _num_viewed_ranks(self) -> int:
        """Return the number of DDP's ranks if the trainer's loop counts the batches of one, and otherwise 1."""
        num_ranks = self.context.ddp_ranks or 1
        # transformers rejects a layerwise optimizer only if it sees that a step has several batches.
        if num_ranks == 1 or fused_backward.optimizer_name(self._trainer.args):
            return 1
        stored = stored_metadata(self._starting_point.run_dir, self.context.store)
        behavior = ReleaseBehavior.from_metadata(stored) if stored else ReleaseBehavior()
        return num_ranks if behavior.keeps_accumulation_steps else 1

    def _replace(self, owner: Any, name: str, replacement: Callable[..., Any]) -> Callable[..., Any]:
        """Replace a method on one object until `Trainer.train` returns, and return the original method."""
        original = getattr(owner, name)
        self._stack.enter_context(replaced(owner, name, replacement))
        return original

    def before_loader(self) -> None:
        """Set the batch sizes and the padding from which the trainer's loop is about to build its DataLoader."""
        self.wants_loader = True
        if self.ranks.first(trl.pads_by_gpu(self._trainer)):
            stored = stored_metadata(self._starting_point.run_dir, self.context.store) or {}
            trl.use_common_padding(self._trainer, self.ranks.first(stored.get("trajectory", {})), self._stack)
        if trl.generates_completions(self._trainer):
            stored = stored_metadata(self._starting_point.run_dir, self.context.store) or {}
            scale_generation_batch(self._trainer, self.ranks.first(stored.get("trajectory", {})), self._stack)
            self._was_streamed = self.ranks.first(
                any(key.endswith(".StreamedSource") for key in stored.get("plain", ()))
            )

    def wrap(self, loader: Any) -> StepLoader:
        """Wrap the trainer's DataLoader in a `StepLoader`, which yields training steps instead of batches."""
        args, self.wants_loader = self._trainer.args, False
        loader = loader if self._was_streamed else indexed_loader(loader)
        # Semi-synchronous ranks may be in different epochs.
        ranks = Ranks() if self.context.is_semi_sync else self.ranks
        is_custom = isinstance(plain := PreparedLoader(loader).plain, DataLoader) and overrides(plain)
        was_indexed = self.ranks.first(
            is_custom and was_read_by_index(self._starting_point.run_dir, self.context.store)
        )
        self.steps = StepLoader(
            loader,
            args.gradient_accumulation_steps * self.view.num_ranks,
            args.seed,
            self.sampling.num_ranks,
            ranks=ranks,
            was_indexed=was_indexed,
        )
        self._stack.callback(self.steps.source.close)
        if self.context.is_semi_sync and not self.steps.source.is_indexed:
            raise ConfigError(
                f"{type(self.steps.dataset).__name__} can only be read in order, but semi-synchronous groups read "
                "batches by index: load the dataset without streaming=True, or train synchronously"
            )
        return self.steps

    # The run -----------------------------------------------------------------------------------------

    def _start(self) -> None:
        """Open `outlast.run` with the trainer's model, optimizer and other state, and begin the first step."""
        t, steps = self._trainer, self.steps
        steps.prior_steps = t.state.global_step  # nonzero after loading a transformers checkpoint
        if steps.prior_steps >= t.state.max_steps:
            raise ConfigError(
                f"the checkpoint is from step {steps.prior_steps}, but training has only {t.state.max_steps} steps: "
                "expected more steps, or another output_dir to start over"
            )
        vars(t.args).update(self._args)
        if t.args.ignore_data_skip and not steps.source.is_indexed:
            steps.restart_epoch()
        t.callback_handler.train_dataloader = steps.loader  # which stays there after training
        self._stack.enter_context(assigned(t.callback_handler, "train_dataloader", self.view.loader(steps.loader)))
        broadcast_weights([t.model], self.ranks)  # before `BestWeights` copies them
        objects = self._stateful_objects()
        find_obstacle = partial(gradient_access.find_obstacle, t, t.accelerator.backward)
        run_dir, options = self._starting_point.run_dir, self._run_options()
        # On a restart, a script may ask to resume both trainings. Otherwise, that continues the first one's run.
        is_separate = not self._resumes or Path(training_location(run_dir, 2)).exists()
        if is_separate and not self._starting_point.checkpoint:
            experiment = cache(partial(Experiment, t.model, *objects, **options))
            run_dir = skip_finished_runs(run_dir, options, lambda path: experiment().differences(path))
        run = IntegrationRun.open(run_dir, t.model, objects, options, find_obstacle)
        self._attributes.attach(run.tracker)  # first, because a resume already looks for changes
        self.run = self.microbatches.run = self._epochs.run = self._run_context.enter_context(run)
        self._stack.callback(run.tracker.close)
        self.metrics = MainMetrics(t, run, self.context.is_semi_sync)
        run.watch_data(steps.source, [steps.loader])
        run.expect_evaluations(self._next_evaluation)
        run.declare_step_setup(self._epochs.has_hook("on_step_begin"))
        self.microbatches.has_substep_hook = self._epochs.has_hook("on_substep_end")
        run.report_batch_size(t.args.per_device_train_batch_size)
        self._clip_grad_norm = self._replace(t.accelerator, "clip_grad_norm_", self._clip)
        self._original_backward = self._replace(t.accelerator, "backward", self._backward)
        steps.begin(self._with_leader(iter(self.run)), self._offer, self.microbatches.train_mode)
        if self.sampling.is_outdated:  # only now is the leader known
            run.notify(self.sampling.notice)
        if not run.behavior.keeps_accumulation_steps:
            self._report_earlier_counts()
        if sampler := steps.reseeded_sampler():
            run.notify(
                f"notice: {sampler} is seeded for each epoch, so that any group can read any batch: the sample order "
                "differs from that of a Trainer without outlast"
            )

    def _report_earlier_counts(self) -> None:
        """Say how this process counts batches in a run that an earlier release has begun."""
        assert self.run
        if self.view.num_ranks > 1:
            self.run.log_once(
                "warning: this process has found no checkpoint at its start, so its callbacks count one rank's "
                "batches, whereas the run is from an earlier release and counts those of all ranks: if training "
                "depends on that, restart this host with one of the run's checkpoints in its run directory or store"
            )
        elif (self.context.ddp_ranks or 1) > 1 and self._attributes.callbacks:
            message = (
                "notice: as when this run began, callbacks count the batches of all ranks, and see "
                f"gradient_accumulation_steps={self._trainer.args.gradient_accumulation_steps}"
            )
            self.run.notify(StartupNotice("earlier_accumulation", message))

    def _next_evaluation(self, step: int) -> int:
        """Return the first step after `step` in which the trainer evaluates, if it is one of the next two, or 0."""
        t, steps = self._trainer, self.steps
        for later in (step + 1, step + 2):
            if t.args.eval_strategy == "steps" and t.state.eval_steps:
                is_due = (later + steps.prior_steps) % t.state.eval_steps == 0
            else:
                is_due = t.args.eval_strategy == "epoch" and steps.locate(later)[1].stop == steps.length
            if is_due:
                return later
        return 0

    def _stateful_objects(self) -> list[Any]:
        """Return the objects that are checkpointed besides the model. Their order is part of the checkpoint format."""
        t = self._trainer
        teacher, entries = trl.moving_teacher(t), fingerprint.fingerprint_entries(t, self.steps, self.sampling.settings)
        reshard(t.model)
        metrics = trl.TrlMetrics(t) if trl.has_metrics(t) else None
        self._attributes = TrainerAttributes(t, self.steps.dataset)
        self.microbatches = MicrobatchRunner(t, self.steps, metrics, self.view)
        counted = metrics if metrics and metrics.name == "_metrics" else None  # stored counters hold no others
        self._counters = TrainerCounters(t, self.microbatches, counted)
        self._fresh_callbacks = copy.deepcopy(self._counters.state_dict()["callbacks"])
        history = LogHistory(t)
        self._replace(transformers.trainer, "speed_metrics", history.speed_metrics)
        self._epochs = EpochHooks(t, self.steps, self._attributes, self._notify)
        objects = [t.optimizer, t.lr_scheduler, self._counters, history, entries]
        if t.args.load_best_model_at_end:
            self.best = BestWeights(t.model)
            objects.append(self.best)
        self.checkpoint_dirs = CheckpointDirs(t, self.context.number, self.ranks, history, self.best)
        if getattr(t.args, "sync_ref_model", False):
            objects.append(t.ref_model)  # TRL updates it from the model
        objects += [self._epochs.position, self._attributes]
        if not self.steps.source.is_indexed:
            objects.append(self.steps.source)
        if t.accelerator.scaler is not None and t.accelerator.scaler.is_enabled():
            objects.append(t.accelerator.scaler)
        added = [None if counted else metrics, self.microbatches.generations, *teacher]
        return objects + [each for each in added if each is not None]

    def _run_options(self) -> dict[str, Any]:
        t = self._trainer
        steps = t.state.max_steps - self.steps.prior_steps
        options: dict[str, Any] = {"steps": steps, "microbatches": self.steps.num_microbatches, "seed": t.args.seed}
        if not trl.is_reproducible(t):
            options["check"] = "buffers"
        if t.args.save_strategy == "steps" and t.state.save_steps:
            options["checkpoint_every"] = self._save_interval()
        reopens = self.ranks.first(bool(self._resumes) and may_reopen(self.context))
        options |= {"resume": reopens, "check_data": True, **t._run_options}
        is_found_on_disk = self._resumes is not True and self.context.plan.outputs  # another host may find none
        if reopens or (self._resumes and not is_found_on_disk):
            # As in transformers, there may be more steps now, and the initial weights don't matter.
            options["allow_change"] = [*options.get("allow_change", ()), "steps", INITIAL_STATE]
        options["steps"] += self.ranks.first(self._starting_point.abandoned_steps(reopens))
        return {name: value for name, value in options.items() if name not in trl.OPTIONS}

    def _save_interval(self) -> Candidate:
        """Return `save_steps`. If a script sets it and calls `survive`, it counts as an argument of that call."""
        args, steps = self._trainer.args, int(self._trainer.state.save_steps)
        is_argument = not self.context.is_unmodified and args.save_steps != type(args).save_steps
        origin = Origin.SCRIPT if is_argument else Origin.TRAINER
        return Candidate("checkpoint.interval", steps, origin, f"save_steps={args.save_steps}")

    def _with_leader(self, steps: Iterator[Step]) -> Iterator[Step]:
        assert self.run
        for step in steps:
            self._update_leader()
            if not self._has_begun and self.run.is_leader_group and not self.context.is_semi_sync:
                self.checkpoint_dirs.on_resume()
            yield step

    def _update_leader(self) -> None:
        """Make the leader the main process for transformers, accelerate, TRL and the script."""
        assert self.run
        t, is_leader = self._trainer, self.run.is_leader
        self._set_main_process(is_leader)
        was_leader_group, self._is_leader_group = self._is_leader_group, self.run.is_leader_group
        if self._has_begun and self._is_leader_group and not was_leader_group:
            with self.run.tracker.main.kept():
                self._leader_setup.update(lambda: self._epochs.repeating("on_train_begin", self._num_groups))
        if is_leader and not self._was_leader and self._has_begun:
            t._start_reporting()
        if is_leader and not self._was_leader:
            self.checkpoint_dirs.on_becoming_leader()
        self._was_leader = is_leader

    def _set_main_process(self, is_main: bool) -> None:
        t = self._trainer
        t._set_process_index(int(not is_main))
        t.state.is_world_process_zero = t.state.is_local_process_zero = is_main

    def _backward(self, *args: Any, **kwargs: Any) -> None:
        with self.microbatches.backward_pass():
            self._original_backward(*args, **kwargs)
        self.microbatches.after_backward()

    def _clip(self, parameters: Iterable[torch.Tensor], max_norm: float, norm_type: float = 2) -> torch.Tensor:
        """Clip gradients as accelerate does. With exact accumulation, the bits are independent of the sharding."""
        assert self.run
        step = self.steps.current
        if norm_type != 2 or step is None or not step.settled:
            return self._clip_grad_norm(parameters, max_norm, norm_type)
        if step.skipped or (self.context.is_semi_sync and not step.weight):
            return torch.tensor(step.grad_norm, device="cpu")
        if not self.run.is_exact:
            return full_tensor(self._clip_grad_norm(parameters, max_norm, norm_type))
        self._trainer.accelerator.unscale_gradients()
        parameters = [parameters] if isinstance(parameters, torch.Tensor) else parameters
        grads = [p.grad for p in parameters if p.grad is not None]
        return torch.tensor(clip_by_rows(grads, max_norm, self.run.ranks), device="cpu")

    def _end(self) -> None:
        """Commit the last update and close the run. Later changes are not part of its state."""
        assert self.run
        t = self._trainer
        if self.steps.current:
            self._epochs.position.has_stopped = t.state.global_step < t.state.max_steps
            if self._epochs.position.has_stopped:
                self.run.end()
            self.steps.advance()
        while self.context.is_semi_sync and (step := self.steps.current):  # a peer has failed in the last round
            self._attributes.tracker.restore()
            self._step_outside_loop(step)
            self.microbatches.train_mode()
            self.steps.advance()
        self._run_context.close()
        self._attributes.tracker.restore()
        self._update_leader()
        if self.run.is_leader_group:
            self.checkpoint_dirs.on_end()

    def after_log_save_evaluate(self) -> None:
        """If an epoch has just ended, move the data to the next epoch, or close the run if training is over."""
        t, step = self._trainer, self.steps.current
        if not self._epoch_ends:
            return
        is_last = False
        if step is None:
            t.control.should_training_stop = True
        elif not self.steps.jumped and not t.control.should_training_stop and not self.context.is_semi_sync:
            is_last = self.steps.locate(step)[0] + 1 >= t.state.num_train_epochs
            self.steps.skip_rest_of_epoch(step)
        if t.control.should_training_stop or is_last:
            self._end()

    @property
    def skips_epoch_end(self) -> bool:
        """Whether to skip end-of-epoch logging, evaluation and saving, because the loaded state is past them."""
        return self._epoch_ends and self.steps.jumped

    # Callbacks ---------------------------------------------------------------------------------------

    def _on_event(self, event: str, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        """Forward a `Trainer` event to the callbacks, omitting those that only a resume or recovery causes."""
        match event:
            case "on_train_begin":
                return self._begin_training()
            case "on_epoch_begin":
                vars(args)["eval_on_start"], self._epoch_ends = self._args["eval_on_start"], False
                if self.steps.current and not self.steps.is_waiting:
                    self._epochs.begin(self.steps.locate(self.steps.current + 1)[0])
                return self._trainer.control  # a waiting step may be in any epoch: see `_offer`
            case "on_substep_end":
                return self._end_substep(control)
            case "on_pre_optimizer_step" | "on_optimizer_step" if self.steps.current and self.steps.current.is_idle:
                return control  # there is no gradient to look at
            case "on_step_end":
                assert self.steps.current
                epoch, indices = self.steps.locate(self.steps.current)
                length = self.steps.length if self.steps.is_sized else state.max_steps * self.steps.num_microbatches
                state.epoch = epoch + indices.stop / length  # the trainer's own value is wrong after a heal
            case "on_evaluate" if self.run and self.metrics.is_scheduled:
                self.metrics.complete("on_evaluate", kwargs["metrics"])
                with self.metrics.in_callbacks():
                    return self._call_event(event, args, state, control, **kwargs)
            case "on_epoch_end":
                self._epoch_ends = True
                if self.steps.jumped:
                    return control
            case _:
                pass
        return self._call_event(event, args, state, control, **kwargs)

    def _notify(self, event: str) -> Any:
        t = self._trainer
        t.control = self._call_event(event, t.args, t.state, t.control)
        return t.control

    def _begin_training(self) -> Any:
        t = self._trainer
        self._num_groups = len(t.optimizer.param_groups)
        self._start()
        assert self.run
        if self.run.is_checking:
            self._check_first_step()
        self._leader_setup = LeaderSetup(t, self.run, self._notify)
        is_resumed = self._num_counted > 0
        if self.steps.current:
            fused_backward.check_resume(t.args, t.state.global_step if is_resumed else 0)
        if self._epochs.position.has_stopped and self.steps.current:
            # The run is reopened. As in transformers, callbacks start afresh.
            self._epochs.position.has_stopped = False
            self._attributes.forget_callbacks()
            if not t.args.restore_callback_states_from_checkpoint:
                self._counters.load_callbacks(self._fresh_callbacks)
        with self._epochs.repeating("on_train_begin", self._num_groups) if is_resumed else nullcontext():
            with self._attributes.tracker.opening_code():
                self._leader_setup.begin()
        self._has_begun = True
        if is_resumed:
            t.args.eval_on_start = False  # until the first epoch begins
        return t.control

    def _check_first_step(self) -> None:
        """Compute a finished run's first step as far as its first loss, and return to the run's last state."""
        t, step = self._trainer, self.steps.current
        assert step and self.run
        user_callbacks = [*self._attributes.callbacks.values()]
        with ExitStack() as check, replaced(t.callback_handler, "callbacks", user_callbacks), suppress(StepChecked):
            with undone_by(check, self.run.tracker.program):
                self._notify("on_train_begin")
            self._epochs.prepare(step)
            self._notify("on_step_begin")
            self.microbatches.compute_step(step, is_counted=False)
        self.steps.advance()
        self._set_main_process(self.run.is_leader)

    def _offer(self, step: Step) -> bool:
        """Prepare a step, and return whether the `Trainer` loop should run it. If it is an extra step, run it here."""
        self._epochs.prepare(step)
        if is_extra(step, self._num_counted):
            self._step_outside_loop(step)
            return False
        return True

    @property
    def _num_counted(self) -> int:
        """The number of the run's steps that the trainer has counted."""
        return self._trainer.state.global_step - self.steps.prior_steps

    def _step_outside_loop(self, step: Step) -> None:
        """Make a semi-synchronous optimizer step without logging, evaluation or the callbacks that count steps."""
        t, is_counted = self._trainer, not is_extra(step, self._num_counted)
        self.microbatches.compute_step(step, is_counted)
        t.accelerator.sync_gradients = True
        if t.args.max_grad_norm > 0:
            self._clip(t.model.parameters(), t.args.max_grad_norm)
        self._notify("on_pre_optimizer_step")
        t.optimizer.step()
        self._notify("on_optimizer_step")
        t.model.zero_grad()
        if is_counted:  # the trainer's loop has ended, but this group has since loaded a slower peer's state
            t.state.global_step += 1
            needs_metric = "metrics" in inspect.signature(t.lr_scheduler.step).parameters
            if not needs_metric and not t.accelerator.optimizer_step_was_skipped:
                t.lr_scheduler.step()

    def _end_substep(self, control: Any) -> Any:
        step = self.steps.current
        assert step
        if self.microbatches.is_padding:  # the trainer's loop must not leave the step here: see `end_microbatches`
            held = zip(self._held_flags, (control.should_epoch_stop, control.should_training_stop), strict=True)
            self._held_flags = tuple(map(any, held))
            control.should_epoch_stop = control.should_training_stop = False
            return control
        control = self._notify("on_substep_end")
        if control.should_training_stop:
            self.microbatches.abandon()
            self._starting_point.mark_abandoned(step)
            self.steps.offset -= 1  # a reopened run reads these batches again
        elif control.should_epoch_stop:
            raise UserError(
                f"a callback set should_epoch_stop between the microbatches of step {step}, whose partial gradient "
                "transformers would carry into the next epoch: set it in on_step_end instead"
            )
        return control

    def end_microbatches(self) -> None:
        """Prepare for the optimizer step: reapply deferred stop requests, and track newly unfrozen parameters."""
        self._update_leader()  # the step's first leader may have been lost
        control = self._trainer.control
        control.should_epoch_stop |= self._held_flags[0]
        control.should_training_stop |= self._held_flags[1]
        self._held_flags = (False, False)
        if self.best:
            self.best.track()
