"""A torchtitan job's training data: this data-parallel rank's batches for any microbatch, equal on all groups."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import astuple
from typing import Any

import torch

from outlast.core.events.phase_clock import timed_as
from outlast.errors import ConfigError, DataError
from outlast.frameworks.interface import IntegrationRun
from outlast.programs.api.step import Step
from outlast.programs.data.batch_contents import hash_batch
from outlast.programs.data.batch_loading import pin_batch
from outlast.programs.data.streams.state_encoding import decode_state
from outlast.titan import internals
from outlast.titan.data_checkpoint import RestoreShard, load_origins, saving_position
from outlast.titan.data_feeds import RoundFeed, StepFeed
from outlast.titan.data_fingerprint import fingerprint_data
from outlast.titan.data_layout import ReadingShare, RoundLayout
from outlast.titan.data_loaders import TrainerLoaders


class TrainingData:
    """The batches of a trainer's loader by microbatch number. It is a stateful object and a `MicrobatchHook`.

    All ranks of a group call each method together, in this order: `load_checkpoint`, `fingerprint`, `attach`, and then
    for each step `begin_step`, `read` and `end_step`.

    Args:
        trainer: torchtitan's trainer.
        microbatches: The number of microbatches in a step.
        shards: Into how many shards the dataset is split, as by torchft's `group_size`. A group tokenizes only those
            that it trains on. By default the batches are plain torchtitan's, and every group tokenizes them all.
        restore_shard: Loads a shard's position, if the run starts from a checkpoint that has one for each.
        is_semi_sync: Whether microbatch numbers select the batches, and not the steps before.

    Raises:
        UserError: The shards don't divide the step, or the trainer's loader can't be built again.
    """

    _outlast_label = "DataPosition"
    key = "outlast.titan.data"
    compared = False  # equal positions may have different snapshots; the batches' hashes are compared instead

    def __init__(
        self,
        trainer: Any,
        *,
        microbatches: int,
        shards: int | None = None,
        restore_shard: RestoreShard | None = None,
        is_semi_sync: bool,
    ) -> None:
        self._shards = 1 if shards is None else shards
        if type(self._shards) is not int or self._shards < 1 or (microbatches % self._shards and not is_semi_sync):
            raise ConfigError(
                f"data_shards={shards!r}: expected a positive number that divides the {microbatches} microbatches of a "
                "step, ideally the number of groups; change it, or the global batch size"
            )
        if self._shards > 1 and getattr(trainer.config.dataloader, "repeat", None) is False:
            raise ConfigError(
                f"data_shards={shards} with dataloader.repeat=False: torchtitan splits only data that repeats; set "
                "repeat=True, or leave data_shards out"
            )
        if self._shards * internals.data_parallel(trainer)[1] > 1 and internals.loaders_exchange_batches(
            trainer.config
        ):
            raise ConfigError(
                "dataloader.balancer is a GlobalBalancer, which sends batches between ranks: expected loaders that "
                "each rank can restart by itself; use LocalBalancer"
            )
        self._trainer = trainer
        self._microbatches = microbatches
        self._restore_shard = restore_shard
        self._is_semi_sync = is_semi_sync
        self._loaders = TrainerLoaders(trainer)
        self._hashed, self._settings = fingerprint_data(trainer, self._loaders.check_rebuilt())
        self._run: IntegrationRun | None = None
        self._origins: list[torch.Tensor | None] = [None] * self._shards
        self._layout: RoundLayout | None = None
        self._has_synchronous_state = False
        self._steps: StepFeed | None = None
        self._rounds: RoundFeed | None = None
        self._record: dict[str, Any] = {}
        self._records: Sequence[Mapping[str, Any]] | None = None
        self._share = ReadingShare()

    def load_checkpoint(self, load: Callable[[], int]) -> None:
        """Call `load`, which loads torchtitan's checkpoint and returns its step, and start the data where that was."""
        origins = load_origins(self._trainer, self._loaders, self._shards, load, self._restore_shard)
        self.close()
        self._origins = [torch.frombuffer(bytearray(each), dtype=torch.uint8) if each else None for each in origins]

    def fingerprint(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the `hashed` and `settings` of `FingerprintEntries`, which are equal on all ranks."""
        return self._hashed, self._settings | {"data_shards": self._shards}

    def attach(self, run: IntegrationRun) -> None:
        """Connect to a run that was entered."""
        self._run = run
        run.add_microbatch_hook(self)
        if self._is_semi_sync and self._layout is None:
            start = run.step * self._microbatches if self._has_synchronous_state else 0
            self._layout = RoundLayout(self._shards, *run.leased_microbatches, start)

    def exporting(self) -> AbstractContextManager[None]:
        """Return a context manager in which torchtitan's checkpoints hold the run's position, if one loader can."""
        at = self._step_feed().position() if self._shards == 1 and not self._is_semi_sync else None
        return saving_position(self._trainer, self._loaders.stream(origin=self._origin_states()[0]), at)

    def close(self) -> None:
        """Stop the loaders' threads and processes."""
        for each in (self._steps, self._rounds):
            if each:
                each.close()
        self._steps = self._rounds = None

    # Steps -----------------------------------------------------------------------------------------

    def begin_step(self, step: Step) -> None:
        """Select a step's batches.

        Raises:
            DataError: There aren't enough. That can only be in a run's first step, or if a finished run is extended.
        """
        assert self._run
        self._share.begin_step(time.perf_counter())
        hint = self._share.hint(self._run.num_groups)
        if hint and self._shards == 1:
            self._run.notify(hint)
        if self._is_semi_sync:
            return
        with self._run.busy("reading its data"):
            if not self._has_step():
                raise DataError(
                    f"the data runs out in step {step}: expected {self._microbatches * self._loaders.size} more "
                    "batches on each data-parallel rank; use more data, repeat it, or lower the batch size"
                )

    @timed_as("data")
    def read(self, number: int) -> list[Any] | None:
        """Return a microbatch's batches: one, or one for each pipeline microbatch.

        In semi-synchronous training, return None if the data has run out. The run then ends with the current round.
        """
        if self._is_semi_sync:
            started_at = time.perf_counter()
            batches = self._round_feed().read(number)
            self._share.add(time.perf_counter() - started_at)
            if self._loaders.has_any_run_out(batches is None):
                self._end("Ran out of data; the run ends with this round.")
                return None
        else:
            batches = self._step_feed().read(number, self._record)
        is_pinned = getattr(self._trainer.dataloader, "pin_memory", False) is True
        return pin_batch(batches) if is_pinned else batches

    def read_step(self) -> list[list[Any]]:
        """Return the batches of all microbatches of a synchronous step. This group then tokenizes every shard."""
        return [self._step_feed().read(slot, {}) for slot in range(self._microbatches)]

    def end_step(self, step: Step) -> None:
        """Move past a step's batches, if they were trained on. End the run if there are too few for another step."""
        assert self._run
        records, self._records = self._records, None
        if records is None or self._is_semi_sync:
            return
        self._step_feed().commit(records)
        if not self._loaders.is_endless and step < self._run.total_steps and not self._has_step():
            self._end(f"Ran out of data; the run ends with step {step}.")

    @contextmanager
    def recording(self, record: dict[str, Any], slot: int) -> Iterator[None]:
        self._record = record
        yield

    def apply(self, records: Sequence[Mapping[str, Any]]) -> None:
        self._records = records

    def _has_step(self) -> bool:
        started_at = time.perf_counter()
        has_step = self._step_feed().has_step()
        self._share.add(time.perf_counter() - started_at)
        return not self._loaders.has_any_run_out(not has_step)

    def _end(self, reason: str) -> None:
        assert self._run
        self._run.end()
        self._run.log_once(f"warning: {reason}")

    # State -----------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return where the shards begin, and the position of the next step or the layout of the rounds."""
        if self._is_semi_sync:
            return {"origins": self._origins, "layout": self._layout and list(astuple(self._layout))}
        return {"origins": self._origins, "steps": self._step_feed().state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the result of `state_dict`.

        Raises:
            DataError: The state has another number of shards.
        """
        if len(state["origins"]) != self._shards:
            raise DataError(
                f"data_shards is {self._shards}, but the run has {len(state['origins'])}: expected the same number, "
                "because it determines the batches; use another directory for a new run"
            )
        layout = RoundLayout(*state["layout"]) if state.get("layout") else self._layout
        if (hash_batch(list(state["origins"])), layout) != (hash_batch(self._origins), self._layout):
            self.close()
            self._origins = [None if t is None else t.clone() for t in state["origins"]]
            self._layout = layout
        self._records = None
        self._has_synchronous_state = "steps" in state
        if not self._is_semi_sync:
            self._step_feed().load_state_dict(state["steps"])

    def _origin_states(self) -> list[Any]:
        return [None if each is None else decode_state(each.cpu().numpy().tobytes()) for each in self._origins]

    def _step_feed(self) -> StepFeed:
        if self._steps is None:
            readers = self._loaders.readers(self._origin_states())
            self._steps = StepFeed(readers, self._microbatches, self._loaders.is_endless)
        return self._steps

    def _round_feed(self) -> RoundFeed:
        if self._rounds is None:
            assert self._run and self._layout
            data = hash_batch([self._hashed, self._shards, self._origins])
            folder = self._run.run_dir / "data-positions" / f"{data:016x}-rank-{self._loaders.rank}"
            readers = self._loaders.readers(self._origin_states())
            self._rounds = RoundFeed(readers, self._layout, self._run.microbatches, folder)
        return self._rounds
