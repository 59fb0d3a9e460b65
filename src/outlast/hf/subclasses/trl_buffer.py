"""The completions that a TRL trainer generates for several microbatches at once, and buffers."""

from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

from outlast.config.context.launch_context import launch_context
from outlast.errors import UserError
from outlast.frameworks.rejection import reject_unsupported
from outlast.hf.batches.step_loader import StepLoader
from outlast.hf.subclasses import trl
from outlast.hf.subclasses.trl_images import decode_images, encode_images
from outlast.hf.subclasses.trl_items import TABLES, GenerationItems
from outlast.programs.api.step import Step
from outlast.programs.data.batch_contents import copy_batch, hash_batch
from outlast.programs.data.prepared_loader import PreparedLoader
from outlast.utils.batch_multiplier import batch_multiplier
from outlast.utils.messages.log import logger
from outlast.utils.patching import assigned, replaced


def microbatches_per_generation(args: Any) -> int:
    """Return how many microbatches train on one generation batch, counting each iteration."""
    return getattr(args, "steps_per_generation", args.gradient_accumulation_steps) * getattr(args, "num_iterations", 1)


def scale_generation_batch(trainer: Any, stored: Mapping[str, Any], stack: ExitStack) -> None:
    """Size the generation batch for one process that has the multiplied batch, until `stack` is closed.

    Args:
        trainer: A trainer that buffers completions. TRL has derived its sizes from the group's number of ranks.
        stored: The fingerprint of the run that is resumed, if any.
        stack: Restores the arguments.

    Raises:
        ConfigError: The batch doesn't consist of whole prompts, or can't be shared in this mode.
    """
    args = trainer.args
    multiplier = 1 if launch_context.is_semi_sync else batch_multiplier()
    sizes = dict[str, int]()
    if hasattr(args, "steps_per_generation"):
        steps = args.steps_per_generation * multiplier
        sizes = {"steps_per_generation": steps, "generation_batch_size": steps * args.per_device_train_batch_size}
        completions = sizes["generation_batch_size"]
        generations = args.num_generations
        message = (
            f"a generation batch has {completions} completions, however many ranks compute them: expected a multiple "
            f"of num_generations={generations}; pass --data-parallel with the number of ranks"
        )
        reject_unsupported(trainer, {message: completions % generations != 0})
    elif hasattr(args, "generation_batch_size"):  # it counts prompts
        sizes = {"generation_batch_size": args.generation_batch_size * multiplier}
    changed = {name: size for name, size in sizes.items() if size != getattr(args, name)}
    is_unscaled = changed and all(stored.get(f"args.{name}") == repr(getattr(args, name)) for name in changed)
    if is_unscaled and stored.get("args.steps_per_generation") == "1":  # the run is from an earlier release
        if multiplier > 1:
            logger.info("warning: as when this run began, its generation batch isn't multiplied like its batch")
        return
    if changed and trainer.is_world_process_zero():
        logger.info(f"notice: training with {', '.join(f'{name}={size}' for name, size in changed.items())}")
    if multiplier > 1 and _has_placeholder_prompts(trainer):
        stack.enter_context(assigned(trainer, "train_dataset", trainer.train_dataset.repeat(multiplier)))
    for name, size in changed.items():
        stack.enter_context(assigned(args, name, size))
    for table in (getattr(trainer, name, {}) for name in TABLES if "steps_per_generation" in sizes):
        table |= {k: deque(v, args.generation_batch_size) for k, v in table.items() if isinstance(v, deque)}
    message = (
        f"{microbatches_per_generation(args)} microbatches share a generation batch, but semi-synchronous groups take "
        "microbatches separately and have different weights: train synchronously"
    )
    reject_unsupported(trainer, {message: launch_context.is_semi_sync and microbatches_per_generation(args) > 1})


def _has_placeholder_prompts(trainer: Any) -> bool:
    """Return whether the dataset is the generation batch of empty prompts that TRL makes for an environment."""
    data = trainer.train_dataset
    args = trainer.args
    if not (getattr(trainer, "environment_factories", None) and hasattr(data, "num_rows")):
        return False
    count = args.generation_batch_size // args.num_generations
    return len(data) == count and [*data] == [{"prompt": [{"role": "user", "content": ""}]}] * count


def indexed_loader(loader: Any) -> Any:
    """Replace IW-OPD's wrapper, which repeats a loader's batches, by that loader with a sampler that repeats them."""
    if type(loader).__name__ != "_RepeatBatchDataLoader" or not type(loader).__module__.startswith("trl."):
        return loader
    sampler = getattr(PreparedLoader(loader.dataloader).plain.batch_sampler, "sampler", None)
    if sampler is None or getattr(sampler, "repeat_count", 0) != 1:
        return loader
    sampler.repeat_count = loader.repeat_count
    return loader.dataloader


class GenerationBuffer:
    """Calls the trainer's `_prepare_inputs` for all of a step's batches, on every group, before the microbatches.

    Completions that a later step trains on are part of the state.

    Args:
        trainer: A trainer that buffers completions.
        steps: Provides the batches.
        metrics: Receives the metrics of generation.
    """

    _outlast_label = "Generations"

    def __init__(self, trainer: Any, steps: StepLoader, metrics: trl.TrlMetrics) -> None:
        self._trainer = trainer
        self._steps = steps
        self._metrics = metrics
        self._counter = trl.counter_name(trainer)
        self._prepared = dict[int, tuple[Any, int]]()
        """Each batch's inputs, and the trainer's counter after preparing them, by index in the step."""
        self._is_spent = True
        self._streamed = range(0)
        """The numbers of this epoch's batches so far, counted across epochs, if the loader has no length."""
        options = trainer._run_options
        generations = getattr(trainer, "num_generations", 1)
        prompts = options.get("prompts_per_item") or -(-trainer.args.per_device_train_batch_size // generations)
        is_declared = not options.get("reproducible", True)
        self._items = GenerationItems(trainer, prompts * generations, trl.is_reproducible(trainer), is_declared)

    @staticmethod
    def is_needed(trainer: Any) -> bool:
        """Return whether a trainer generates before the microbatches. Otherwise each generates its own completions."""
        if not trl.generates_completions(trainer) or launch_context.is_semi_sync:
            return False
        return microbatches_per_generation(trainer.args) > 1 or not trl.is_reproducible(trainer)

    def prepare(self, step: Step) -> None:
        """Prepare the inputs of a step's batches. The previous epoch's leftover batches get negative indices."""
        t = self._trainer
        steps = self._steps
        values = dict[str, Any]()
        (epoch, indices) = steps.locate(step)
        leftover = steps.leftover_batches()
        previous = self._streamed
        if not steps.is_sized:
            first = previous.start if indices.start else previous.stop + len(leftover)
            self._streamed = range(first, first + indices.stop)
        start = epoch * steps.length if steps.is_sized else self._streamed.start
        self._prepared.clear()
        t.model_wrapped.train()
        t.current_gradient_accumulation_steps = len(indices)
        keeping_counter = assigned(t.args, "ignore_data_skip", True)  # otherwise TRL estimates it after a resume
        with t._as_main_process(), keeping_counter, self._metrics.recording(values), self._items.dividing(step):
            for slot in range(-len(leftover), len(indices)):
                if steps.leftover and slot < 0:
                    number = previous.start + steps.leftover.stop + slot
                else:
                    number = start + indices[slot]
                setattr(t, self._counter, number)
                inputs = t._prepare_inputs(leftover[slot] if slot < 0 else steps.read(epoch, indices[slot], {}))
                self._prepared[slot] = inputs, getattr(t, self._counter)
        self._is_spent = (start + indices.stop) % microbatches_per_generation(t.args) == 0
        self._metrics.add(values)

    @contextmanager
    def serving(self, slot: int, batch: Any, is_checked: bool) -> Iterator[None]:
        """Context manager in which `training_step` gets the prepared inputs of one of the step's batches.

        Raises:
            UserError: `is_checked` is set, and `training_step` has changed the batch.
        """
        t = self._trainer
        (inputs, counter) = self._prepared[slot]
        expected = is_checked and hash_batch(batch)

        def prepared(given: Any) -> Any:
            if is_checked and hash_batch(given) != expected:
                raise UserError(
                    f"{type(t).__name__}.training_step changes its batch, whose completions are generated before it "
                    "runs: change the batch in _prepare_inputs"
                )
            return copy_batch(inputs)

        setattr(t, self._counter, counter)
        with replaced(t, "_prepare_inputs", prepared):
            yield

    def state_dict(self) -> dict[str, Any]:
        """Return the buffered inputs, if the next step trains on them, and the count of a stream's batches."""
        inputs = None if self._is_spent else encode_images(self._trainer._buffered_inputs)
        return {"inputs": inputs, "streamed": [self._streamed.start, self._streamed.stop]}

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """Restore the buffered inputs and the count of a stream's batches."""
        self._streamed = range(*values["streamed"])
        self._trainer._buffered_inputs = decode_images(values["inputs"])
        self._is_spent = values["inputs"] is None
