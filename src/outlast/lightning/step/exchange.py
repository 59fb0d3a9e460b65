"""The microbatches of a run with several processes, each of which computes its part before the step's first batch.

It records each batch's side effects, such as logged values and changed attributes, and undoes them. The all-reduce then
gives every group the step's gradient and all records, which `replay` applies.
"""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace

from outlast.lightning.data.training_data import UnreadBatch
from outlast.lightning.step.context import StateReplaced, StepState
from outlast.lightning.step.gradients import Gradients, all_parameters, assign_gradients, take_gradients_of
from outlast.lightning.step.microbatches import serve
from outlast.lightning.step.out_of_turn import OutOfTurnRunner
from outlast.lightning.step.rank_effects import RankEffects
from outlast.programs.api.step import Microbatch
from outlast.programs.effects.weights import ParameterGuard, StagedWeights
from outlast.utils.patching import replaced


class GroupExchange:
    """Computes the microbatches that the run assigns to this process, and keeps the all-reduced gradient."""

    def __init__(self, state: StepState, runner: OutOfTurnRunner, effects: RankEffects, staging: StagedWeights) -> None:
        self._state = state
        self._context = state.context
        self._trainer = state.context.trainer
        self._runner = runner
        self._effects = effects
        self._staging = staging
        self._microbatches = iter(() if state.span.is_local else state.step)
        self._parameters = all_parameters(self._trainer)  # once for the step, because that visits every layer
        self._gradients: Gradients = []

    @contextmanager
    def providing_gradient(self) -> Iterator[None]:
        """Context manager for a batch's replay, which leaves the whole step's gradient in the parameters."""
        take_gradients_of(self._parameters)
        self.finish()
        yield
        take_gradients_of(self._parameters)  # those of a backward pass that had to run again
        assign_gradients(self._gradients)

    def finish(self) -> None:
        """Compute this process's microbatches and set the all-reduced gradient aside, unless that is already done."""
        state = self._state
        context = self._context
        if state.step.settled:
            return
        self._declare_batches()
        self._serve_all()
        self._staging.commit()
        if state.plan.num_shared < len(state.span.indices):  # every group computes the remaining batches
            context.reader.prefetch(state.span.indices)
        if state.span.leased and not state.step.is_idle:
            for values in state.step.values:  # here, because the loop replays some records twice, and others never
                context.buffers.apply(values.get("forward", {}).get("buffers", {}))
        if state.plan.num_shared and state.step.is_replaced:
            raise StateReplaced
        self._gradients = take_gradients_of(self._parameters)

    def _declare_batches(self) -> None:
        """Let the run prefetch this group's batches, and balance the groups by their sizes."""
        span = self._state.span
        plan = self._state.plan
        reader = self._context.reader
        has_one_source = self._context.data.num_ranks == plan.num_ranks
        if span.leased or not span.indices or not has_one_source:
            return
        positions = [each and span.indices[each[0]] * plan.num_ranks + each[1] for each in plan.microbatches]
        batches = reader.begin_microbatches(positions)
        if not isinstance(span.first_batch, UnreadBatch):
            batches.note_read(reader.position(span.indices.start), span.first_batch)
        if plan.num_shared > 1 and self._context.is_check_due:
            batches.later_reads.append(reader.position(span.indices[plan.num_shared - 1]))
        self._context.run.declare_batches(batches)

    def _serve_all(self) -> None:
        """Compute each microbatch that the run assigns to this process. The iteration ends with the all-reduce."""
        parameters = ParameterGuard(self._trainer.lightning_module, self._parameters)
        with self._staging.swapped():  # between microbatches, the run and its peers see the committed weights
            for microbatch in self._microbatches:
                with self._staging.swapped():  # a batch sees the weights as the hooks have left them
                    if self._context.run.is_probing:  # the run itself has replaced the weights
                        self._serve_probe(microbatch)
                        continue
                    if self._state.span.leased:
                        self._serve_leased(microbatch)
                    else:
                        self._serve(microbatch, self._state.plan.contents(microbatch.number))
                    parameters.check()

    def _serve(self, microbatch: Microbatch, contents: tuple[int, int] | None, folds: bool = True) -> None:
        if contents is None:
            microbatch.count(0.0, 0)
            return
        i, rank = contents
        with self._trainer.strategy.as_device(rank) if self._state.plan.num_ranks > 1 else nullcontext():
            loss, recordings = serve(self._state, self._runner, microbatch, i, folds)
            microbatch.values.update(self._effects.side_values(rank, loss, recordings))

    def _serve_leased(self, microbatch: Microbatch) -> None:
        """Compute a batch assigned to this group in semi-synchronous training, as if it were the step's first."""
        span = self._state.span
        first = self._state.plan.contents(0)
        assert span.leased
        batch = span.leased(microbatch.number)
        span.first_number = microbatch.number
        if batch is not None:
            span.first_batch = self._context.data.transfer(batch)
            self._serve(microbatch, first)
            return
        # A microbatch past the end of its epoch gets the last batch's record, without a gradient or buffer writes.
        earlier = take_gradients_of(self._parameters)
        self._serve(microbatch, first, folds=False)
        microbatch.values.get("forward", {}).get("buffers", {}).clear()
        take_gradients_of(self._parameters)
        assign_gradients(earlier)

    def _serve_probe(self, microbatch: Microbatch) -> None:
        """Compute the batch that verifies a resume, with the same `batch_idx` in an extra step as in any other."""
        index = self._trainer.fit_loop.epoch_loop.batch_progress.current.completed
        with replaced(self._state, "span", replace(self._state.span, indices=range(index, index + 1))):
            self._serve_leased(microbatch)
