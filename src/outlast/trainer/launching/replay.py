"""A rank of `outlast replay` for a run that a trainer class has trained."""

import os
from dataclasses import replace
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any

from torch import nn

from outlast.config import kept_toml
from outlast.config.context.launch_context import launch_context
from outlast.config.settings import with_values
from outlast.config.sources.parser import asked_trainer
from outlast.core.engine.engine import Engine
from outlast.core.run_dir.run_identity import UNSAID
from outlast.tools.replay.coordinator import INCARNATION, ReplayCoordinator, on_this_host
from outlast.tools.replay.inspection import StepInspector, eager
from outlast.tools.replay.request import ReplayRequest
from outlast.tools.replay.samples import Decoder, Sample, describe_tokens, find_decoder
from outlast.trainer import marks
from outlast.trainer.base import Trainer
from outlast.trainer.config import Profiling, load_config
from outlast.trainer.config.stored import with_moved_inputs
from outlast.trainer.launching.loader import load_config_class
from outlast.trainer.launching.worker import run_rank
from outlast.trainer.step.workload import TrainerWorkload

END_OF_DOCUMENT = "<|end of document|>"
_NEVER = 2**31 - 1


def replay_rank(request: ReplayRequest) -> int:
    """Recompute the requested steps with the recorded config, and without its side effects."""
    (file := Path(request.scratch, f"config.{os.getpid()}.toml")).write_text(request.config_text, encoding="utf-8")
    cls = load_config_class(asked_trainer(file, ()))
    stored = load_config(file, request.overrides, cls=cls, check=False)
    recorded = with_values(with_moved_inputs(stored, Path(request.run_dir)), UNSAID | request.trajectory)
    saved = replace(recorded, checkpoint=replace(recorded.checkpoint, store=""))  # the store belongs to the run
    launch_context.make_coordinator = partial(
        ReplayCoordinator, request=request, inspector=TrainerInspector, config_text=kept_toml(saved)
    )
    quiet = replace(
        recorded,
        job=replace(recorded.job, callbacks=()),
        training=replace(recorded.training, min_unit_ms=0.0),
        parallelism=replace(recorded.parallelism, data_parallel_shard_degree=-1),
        validation=replace(recorded.validation, interval=_NEVER, prompts=()),
        metrics=replace(recorded.metrics, enable_tensorboard=False, enable_wandb=False, backends=()),
        profiling=Profiling(),
    )
    return run_rank(on_this_host(quiet, request), INCARNATION)


class TrainerInspector(StepInspector):
    """Inspects a step of a `Trainer`. `tokenizer` is the path of one for the samples, or "" to use the corpus's."""

    def __init__(self, engine: Engine, tokenizer: str) -> None:
        assert isinstance(engine.workload, TrainerWorkload)
        self._trainer = trainer = engine.workload.trainer
        uses_corpus = not tokenizer and hasattr(getattr(trainer, "corpus", None), "end_of_text")
        super().__init__(engine, partial(_decode_documents, trainer.corpus) if uses_corpus else find_decoder(tokenizer))
        for index in self._indices:
            with eager():
                samples = _describe_samples(trainer, engine.sync.samples(engine.step + 1, index)[1], self._decode)
            if samples is not None:
                self._samples[index] = [sample for each in engine.ranks.all(samples) for sample in each]

    def _modules(self) -> dict[nn.Module, str]:
        return {module: name for name, module in self._trainer.model.named_modules()}


def _decode_documents(corpus: Any, ids: list[int]) -> str:
    parts = groupby(ids, lambda token: token == corpus.end_of_text)
    return "".join(END_OF_DOCUMENT if is_end else corpus.decode(tokens) for is_end, tokens in parts)


def _describe_samples(trainer: Any, indices: range, decode: Decoder | None) -> list[Sample] | None:
    """Describe this rank's samples of a `Trainer`'s microbatch, or return None if their format is a subclass's own."""
    cls = type(trainer)
    if cls.batch is not Trainer.batch and cls.loss is not Trainer.loss:
        return None
    samples: list[Sample] = []
    for index, row in zip(indices, trainer.batch(indices), strict=True):
        samples.append({"index": index, **describe_tokens(marks.token(row), decode)})
        if cls.loss is Trainer.loss:
            with trainer.evaluator.evaluating():
                loss, targets = trainer.loss_of(row[None])
            samples[-1]["loss"] = float(loss) / max(int(targets), 1)
    return samples
