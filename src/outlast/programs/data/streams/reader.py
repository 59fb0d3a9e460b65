"""Passes over a stream, in this process or in a loader's workers, isolated from the script's random numbers."""

from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from copy import deepcopy
from typing import Any, ClassVar

import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from outlast.config.context.launch_context import launch_context
from outlast.core.gradients.numerics.rng import (
    derive_seed,
    generator_states,
    global_generators,
    load_generator_states,
    seed_all,
)
from outlast.programs.data.batch_loading import CPU, identity, isolated_rng
from outlast.programs.data.loader_workers import process_options, start_workers
from outlast.programs.data.streams import is_hf_stream, repeatability
from outlast.programs.data.streams.hidden_state import reachable
from outlast.programs.data.streams.worker import (
    Stream,
    WorkerOutput,
    WorkerState,
    forget_loaded_states,
    is_stateful,
    read_pass,
)
from outlast.utils.messages.log import logger
from outlast.utils.processes.rank_env import RankEnv
from outlast.utils.processes.signals import shield_loader_workers


class StreamReader:
    """Reads a stream's batches in the order of a `DataLoader`, one pass at a time.

    Args:
        stream: The dataset, and how it is batched.
        seed: The seed of the global generators, as the dataset and the collate function see them.
        options: The `DataLoader` arguments that configure worker processes.
    """

    has_checked: ClassVar[bool] = False
    """Whether this process has started the check of a stream, which only its first one gets."""

    def __init__(self, stream: Stream, seed: int, options: Mapping[str, Any]) -> None:
        self._stream = stream
        self._seed = seed
        dataset = stream.dataset
        self.name = type(dataset).__name__
        self.num_workers: int = options.get("num_workers", 0)
        has_epochs = hasattr(dataset, "set_epoch")
        # A restarted group's workers would see set_epoch, while persistent ones wouldn't.
        self._is_persistent = bool(options.get("persistent_workers")) and not has_epochs
        self._options = {**options, "persistent_workers": self._is_persistent, "pin_memory": False}
        is_set_by_epoch = has_epochs and is_stateful(dataset) and not is_hf_stream(dataset)
        self.can_carry_over = self._is_persistent or not (self.num_workers or is_set_by_epoch)
        """Whether an epoch can depend on what earlier passes have done to the dataset."""
        self.may_change_at_end = self.can_carry_over and not is_hf_stream(dataset)
        """Whether a pass that hasn't changed the dataset yet may do so when it ends."""
        inner = (value for _, value in reachable(dataset) if isinstance(value, DataLoader) and not self.num_workers)
        self.persistent_loaders = [loader for loader in inner if loader.persistent_workers and loader._iterator is None]
        """The wrapped loaders whose workers start with the first pass, and keep their copy of the dataset."""
        self._changed = dict[int, bool]()
        self._loader: DataLoader[Any] | None = None
        self._outputs: Any = None
        self._saved: tuple[dict[str, Any], list[Any]] = {}, []
        self._has_warned = False

    @property
    def has_changed(self) -> bool:
        """Whether the latest pass has changed the dataset in a way that may affect the next."""
        return self.can_carry_over and any(self._changed.values())

    def read(self, epoch: int, start: Sequence[WorkerState] = ()) -> Generator[tuple[Any, list[WorkerState] | None]]:
        """Yield an epoch's batches. Each comes with the workers' states just before it, if those were saved.

        Args:
            epoch: The epoch, which determines the seeds.
            start: States that an earlier pass yielded. By default the pass starts at the beginning.
        """
        states = list(start or [WorkerState()] * max(1, self.num_workers))
        counts = [state.num_batches for state in states]
        self._changed = {}
        seed = derive_seed(self._seed, epoch)
        read = self._read_workers if self.num_workers else self._read_here
        with closing(read(seed, list(states))) as outputs:
            for output in outputs:
                i = output.worker
                self._changed[output.worker] = output.has_changed
                if output.is_end:
                    states[i] = states[i]._replace(is_finished=True)
                    continue
                # Resumed workers take turns from the first, so they all must have made the same number of batches.
                is_aligned = all(
                    state.is_finished or state.num_batches == count == counts[i]
                    for state, count in zip(states, counts, strict=True)
                )
                before = list(states) if is_aligned and counts[i] else None
                counts[i] = counts[i] + 1
                states[i] = output.state or states[i]
                if output.problem:
                    self.warn_of_replay(f"can't be saved ({output.problem})")
                yield output.batch, before

    def start_check(self) -> repeatability.StreamCheck | None:
        """Start to check that a restart would get the same batches. Several groups compare theirs instead."""
        is_due, StreamReader.has_checked = not StreamReader.has_checked, True
        if not is_due or launch_context.num_groups > 1 or RankEnv.from_env().rank:
            return None
        return repeatability.start_check(self._stream, self._options)

    def mark(self) -> None:
        """Remember the state of the dataset and of its generators, for `reset`."""
        if self.num_workers:
            return
        dataset = self._stream.dataset
        states = []
        if is_stateful(dataset) and not is_hf_stream(dataset):
            with isolated_rng(), suppress(Exception):  # some have no state before their first pass
                states = [deepcopy(dataset.state_dict())]
        self._saved = generator_states(self._stream.generators()), states

    def reset(self) -> None:
        """Undo the passes since `mark`, as far as the dataset's state covers them. Close the current pass first."""
        self.close()
        if self.num_workers:
            return
        for loader in self.persistent_loaders:
            loader._iterator = None  # this stops its workers
        generators, states = self._saved
        for state in states:
            self._stream.dataset.load_state_dict(deepcopy(state))
            forget_loaded_states(self._stream.dataset)
        found = self._stream.generators()
        load_generator_states(found, {name: state for name, state in generators.items() if name in found})

    def warn_of_replay(self, reason: str) -> None:
        """Log once that the dataset's state is of no use."""
        if not self._has_warned:
            logger.warning(f"warning: the state of {self.name} {reason}, so a restarted group replays the stream")
        self._has_warned = True

    def close(self) -> None:
        """Stop the worker processes."""
        outputs, self._outputs, self._loader = self._outputs, None, None
        if outputs is not None:
            outputs._shutdown_workers()  # DataLoader has no public way to do so

    def _read_here(self, seed: int, start: list[WorkerState]) -> Generator[WorkerOutput]:
        states = None
        output = None
        with closing(read_pass(self._stream, 0, start[0])) as outputs:
            while not (output and output.is_end):
                with isolated_rng():
                    seed_all(seed) if states is None else load_generator_states(global_generators(), states)
                    output = next(outputs)
                    states = generator_states(global_generators())
                yield output

    def _read_workers(self, seed: int, start: list[WorkerState]) -> Generator[WorkerOutput]:
        if self._loader is None or any(state != WorkerState() for state in start):
            self.close()
            self._loader = self._new_loader(seed, start)
        loader: Any = self._loader
        loader.dataset.seed[0] = seed >> 1
        self._outputs = start_workers(loader)
        try:
            yield from self._outputs
        finally:
            if not self._is_persistent:
                self.close()

    def _new_loader(self, seed: int, start: list[WorkerState]) -> "DataLoader[Any]":
        dataset = _WorkerDataset(self._stream, start, self._is_persistent)
        shield_loader_workers(dataset)
        context = self._options["multiprocessing_context"]
        init_fn = self._options["worker_init_fn"]
        options = self._options | process_options(context, init_fn)
        generator = torch.Generator().manual_seed(self._seed if self._is_persistent else seed)
        return DataLoader(dataset, batch_size=None, collate_fn=identity, generator=generator, **options)


class _WorkerDataset(IterableDataset[WorkerOutput]):
    """The dataset of a worker process: iterating over it makes one pass over the user's dataset."""

    def __init__(self, stream: Stream, start: list[WorkerState], is_persistent: bool) -> None:
        self._stream = stream
        self._start = start
        self._is_persistent = is_persistent
        self.dataset = stream.dataset
        self.seed = torch.zeros(1, dtype=torch.int64, device=CPU).share_memory_()

    def __iter__(self) -> Iterator[WorkerOutput]:
        info: Any = get_worker_info()
        start, self._start[info.id] = self._start[info.id], WorkerState()
        if self._is_persistent:  # otherwise DataLoader has just seeded this process
            seed_all(int(self.seed) + info.id)
        return read_pass(self._stream, info.id, start)
