"""Runs transformers' own evaluation loop over predictions that the groups have divided among them."""

import inspect
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from typing import Any

import torch
from accelerate.data_loader import DataLoaderShard
from transformers import Trainer
from transformers.trainer_pt_utils import find_batch_size
from transformers.trainer_utils import has_length

from outlast.frameworks.evaluation.divider import ComputedBatch, EvaluationDivider, PendingBatch
from outlast.frameworks.evaluation.workload import EvaluationWork
from outlast.frameworks.interface import IntegrationRun
from outlast.hf.subclasses.trl_items import add_evaluation_logs, recording_evaluation_logs
from outlast.programs.data.prepared_loader import PreparedLoader
from outlast.programs.effects.record import Call, EffectRecord, Output, outputs_in
from outlast.utils.patching import assigned, replaced

_WEIGHTS = "hash of the weights"


@contextmanager
def dividing(trainer: Any, run: IntegrationRun, is_scheduled: bool) -> Iterator[None]:
    """Context manager in which `Trainer.evaluation_loop` is divided. An override still gets the real loader.

    Args:
        trainer: The trainer that was passed to `survive`.
        run: Its run.
        is_scheduled: Whether the trainer has started the evaluation, and not a callback.
    """
    library_loop: Callable[..., Any] = Trainer.evaluation_loop
    divider = run.evaluations

    def evaluation_loop(owner: Any, dataloader: Any, *args: Any, **kwargs: Any) -> Any:
        if owner is not trainer:
            return library_loop(owner, dataloader, *args, **kwargs)
        weights = divider.hash_weights(trainer.model)
        if is_scheduled:
            run.leader_metrics.compare_weights(weights)
        plain = PreparedLoader(dataloader).plain
        is_known = plain is dataloader or (type(dataloader) is DataLoaderShard and not dataloader.skip_batches)
        is_divided = is_known and has_length(dataloader) and divider.accepts(plain)
        arguments = inspect.signature(library_loop).bind(owner, dataloader, *args, **kwargs).arguments
        with ExitStack() as stack:
            if is_divided:
                predicted = PredictedLoader(trainer, divider, dataloader, arguments, weights)
                dataloader = stack.enter_context(predicted.installed())
            output = library_loop(owner, dataloader, *args, **kwargs)
        if run.tracker.main.names():  # otherwise a group would wait in vain after each evaluation of its own
            label = f"loop {arguments.get('metric_key_prefix')} {divider.call_site()}"
            theirs = run.leader_metrics.from_main_process(label, {**output.metrics, _WEIGHTS: weights})
            if theirs and theirs.pop(_WEIGHTS) != weights:
                output.metrics.update(theirs)
        return output

    with replaced(Trainer, "evaluation_loop", evaluation_loop):
        yield


class PredictedLoader:
    """Takes the loader's place in one call of `Trainer.evaluation_loop`, and answers its calls of `prediction_step`.

    Args:
        trainer: The trainer that was passed to `survive`.
        divider: Divides the batches.
        loader: The real loader.
        arguments: The arguments of that call, by name.
        weights: The hash of the evaluated weights.
    """

    _current: ComputedBatch | PendingBatch

    def __init__(
        self, trainer: Any, divider: EvaluationDivider, loader: Any, arguments: dict[str, Any], weights: str
    ) -> None:
        self._trainer = trainer
        self._divider = divider
        self._loader = loader
        self._arguments = arguments
        self._weights = weights
        self._prepared = PreparedLoader(loader)
        self._cleanup = ExitStack()
        self._num_batches = 0
        self._prediction_step: Callable[..., Any] = trainer.prediction_step
        self._preprocess: Callable[..., Any] | None = trainer.preprocess_logits_for_metrics

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        return self._cleanup.enter_context(closing(self._iterate()))

    @contextmanager
    def installed(self) -> Iterator["PredictedLoader"]:
        """Context manager for the library's loop, which gets logits that are already preprocessed."""
        t = self._trainer
        unchanged = self._preprocess and (lambda logits, _: logits)
        with replaced(t, "prediction_step", self._answer), assigned(t, "preprocess_logits_for_metrics", unchanged):
            with self._cleanup:
                yield self

    def _iterate(self) -> Generator[Any]:
        t = self._trainer
        plain = self._prepared.plain
        t.callback_handler.eval_dataloader = self._loader
        work = EvaluationWork(
            self._arguments.get("metric_key_prefix", "eval"),
            plain,
            partial(self._compute_ahead, t._wrap_model(t.model, training=False)),
            self._weights,
            roots={"eval_dataset": plain.dataset, "preprocess_logits_for_metrics": self._preprocess},
            owners={"trainer": t, "state": t.state, "control": t.control},
        )
        with self._as_active_loader():
            self._num_batches, batches = self._divider.batches(work)
            with closing(batches):
                for index, current in enumerate(batches):
                    self._current = current
                    self._move_to(index)
                    yield self._inputs_of(current)

    @contextmanager
    def _as_active_loader(self) -> Iterator[None]:
        """Context manager that tells accelerate of a pass over its loader, by whose state it trims the last batch."""
        loader = self._loader
        if loader is self._prepared.plain:
            yield
            return
        loader.begin()
        loader.set_epoch(loader.iteration)
        try:
            yield
        finally:
            loader.iteration += 1
            loader.end()

    def _move_to(self, index: int) -> None:
        if self._loader is not self._prepared.plain:
            self._loader.end_of_dataloader = index == self._num_batches - 1

    def _predict(self, *args: Any, **kwargs: Any) -> tuple[Any, Any, Any]:
        """Return the result of the trainer's own `prediction_step`, with preprocessed logits."""
        t = self._trainer
        with replaced(t, "prediction_step", self._prediction_step):  # an override may call either
            with assigned(t, "preprocess_logits_for_metrics", self._preprocess):
                loss, logits, labels = self._prediction_step(*args, **kwargs)
        if logits is not None and self._preprocess is not None:
            logits = self._preprocess(logits, labels)
        return loss, logits, labels

    # On the worker that computes a batch -------------------------------------------------------------

    def _compute_ahead(self, model: Any, index: int, batch: Any, record: EffectRecord) -> None:
        t = self._trainer
        inputs = self._prepared.to_device(batch)
        size = find_batch_size(inputs)
        is_loss_only = self._arguments.get("prediction_loss_only")
        is_loss_only = t.args.prediction_loss_only if is_loss_only is None else is_loss_only

        def record_log(*args: Any, **kwargs: Any) -> None:
            record.add("a value that a batch logs", Call((), "log", args, kwargs))

        self._move_to(index)
        with (
            replaced(t, "log", record_log),
            assigned(t.state, "is_world_process_zero", True),  # so that the leader's output is noticed
            assigned(t.state, "is_local_process_zero", True),
            recording_evaluation_logs(t) as trl_logs,
        ):
            prediction = self._predict(model, inputs, is_loss_only, ignore_keys=self._arguments.get("ignore_keys"))
        self._move_to(-1)
        record.add("what TRL logs for a batch", Output("trl logs", trl_logs))
        record.add("a batch's input", Output("input", (size, self._inputs_for_metrics(inputs))))
        record.add("a batch's prediction", Output("prediction", prediction))

    def _inputs_for_metrics(self, inputs: Any) -> Any:
        """Return the part of a batch that the loop passes to `compute_metrics`, if any."""
        args = self._trainer.args
        main_input = getattr(self._trainer.model, "main_input_name", "input_ids")
        if "inputs" not in args.include_for_metrics:
            return None
        return inputs if args.batch_eval_metrics else {main_input: inputs[main_input]}

    # On every process --------------------------------------------------------------------------------

    def _inputs_of(self, current: ComputedBatch | PendingBatch) -> Any:
        """Return a batch, or as much of it as the loop uses besides its prediction."""
        if isinstance(current, PendingBatch):
            return self._prepared.to_device(current.batch)
        size, inputs = outputs_in(current.effects)["input"]
        if inputs is not None:
            return inputs
        return {} if size is None else {"size": torch.empty(size, 0, device="cpu")}

    def _answer(self, *args: Any, **kwargs: Any) -> tuple[Any, Any, Any]:
        t = self._trainer
        current = self._current
        if isinstance(current, PendingBatch):
            with current.seeded():
                return self._predict(*args, **kwargs)
        current.accept()
        outputs = outputs_in(current.effects)
        add_evaluation_logs(t, outputs["trl logs"])
        for call in (effect for effect in current.effects if isinstance(effect, Call)):
            with t._as_main_process():
                t.log(*call.args, **call.kwargs)
        return outputs["prediction"]
