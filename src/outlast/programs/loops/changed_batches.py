"""Resumes a script that has another batch size or number of ranks.

A stored position counts batches, so it would now skip or repeat samples. The loop that reads the data therefore begins
again, with the newest weights and values. Only what the start of the epoch assigns, such as a running loss or a new
loader, keeps the value that it has just got.

With another number of ranks, all of them load the state of rank 0. A rank then gets new random numbers from each RNG
that the script has seeded differently there.
"""

import itertools
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import numpy as np
import torch
import xxhash
from torch import Tensor

from outlast.config.context import remedies
from outlast.core.engine.engine import Engine
from outlast.core.gradients.numerics.rng import GENERATORS, derive_seed, generator_states, seed_all
from outlast.core.run_dir.job_description import DATA
from outlast.errors import UserError
from outlast.programs.data.positions.iterator_positions import IteratorPositions
from outlast.programs.data.positions.loader_positions import LoaderPositions
from outlast.programs.data.streams.state_encoding import encode_state
from outlast.programs.effects.program_watch import ProgramWatch
from outlast.programs.loops.cursor import Cursor
from outlast.programs.loops.moments import read_rngs, write_rngs
from outlast.programs.loops.position import Place
from outlast.programs.loops.step_record import StepRecord
from outlast.programs.state.tracking.tracker import StateTracker
from outlast.utils.patching import assigned

_MAX_PARTS = 8
"""How many parts of an item are searched for a tensor."""


def length_of(header: Any) -> int | None:
    """Return the length of a loop's header, if asking for it runs none of the script's code."""
    return len(header) if type(header) in (range, list, tuple) else None


def batch_size_of(item: Any, depth: int = 3) -> int | None:
    """Return the first dimension of the first tensor in a loop's item, if it has one. This runs none of its code."""
    if type(item) is Tensor:
        return item.size(0) if item.dim() else None
    if not depth or type(item) not in (tuple, list, dict):
        return None
    parts = itertools.islice(item.values() if type(item) is dict else item, _MAX_PARTS)
    return next(filter(None, (batch_size_of(part, depth - 1) for part in parts)), None)


class BatchChanges:
    """Watches a script's way back to its checkpoint for other batches, if the user has allowed a change.

    Args:
        engine: The training's engine.
        cursor: Leads the script back.
        tracker: Has the script's values.
        loaders: The positions of its loaders.
        iterators: Those of its other iterators.
        stored_ranks: The number of ranks that have written the checkpoint.
        is_extension: Whether the run is finished, and may only become longer.

    Attributes:
        reason: Why the epoch's data begins again, or "" if it doesn't.
    """

    def __init__(
        self,
        engine: Engine,
        cursor: Cursor,
        tracker: StateTracker,
        loaders: LoaderPositions,
        iterators: IteratorPositions,
        stored_ranks: int,
        is_extension: bool,
    ) -> None:
        self._engine = engine
        self._cursor = cursor
        self._tracker = tracker
        self._program = program = tracker.program
        self._loaders = loaders
        self._iterators = iterators
        self._num_passes = loaders.stored_passes_by_depth()
        self._at_pass: ProgramWatch | None = None
        self._is_extension = is_extension
        self._assigned_in_pass = set[str]()
        self._epoch_settings = set[str]()
        """Those of these names that hold a number which the steps leave alone, and so may follow from a setting."""
        self._has_other_ranks = stored_ranks != engine.ranks.size
        self.reason = ""
        self._own_generators = list[Any]()
        self._seeds = (derive_seed(1, engine.step, engine.ranks.rank, number) for number in itertools.count())
        if self._has_other_ranks:
            private = {each.name: each.value for each in program.initial.entries.values() if _is_generator(each.value)}
            self._own_generators = [private[name] for name in _unlike_first_rank(generator_states(private), engine)]
            self._restart(f"the number of ranks has changed from {stored_ranks} to {engine.ranks.size}")

    def on_repeated_pass(self) -> None:
        """Note that the code between two loops is about to run again."""
        self._at_pass = ProgramWatch(self._program)

    def on_entry(self, moment: int) -> None:
        """Note that this code has run, given the number of the stored moment at its end."""
        assert self._at_pass
        changes = self._at_pass.changes()
        self._at_pass = None
        self._assigned_in_pass |= {change.name for change in changes}
        # A number may also follow from the weights, which were others. A longer run has had the stored one.
        if not self._is_extension:
            numbers = {change.name for change in changes if type(change.value) in (int, float, bool)}
            self._epoch_settings |= numbers - self._tracker.changed_since(moment)

    def items_of(self, header: Any) -> Iterator[Any]:
        """Return all items of the loop that the script enters, and have it begin again if they are other batches.

        Raises:
            UserError: That loop is the outermost, and its position counts more than one epoch's batches.
        """
        depth = len(self._cursor.positions) - 1
        position = self._cursor.positions[-1]
        if not self.reason and self._loaders.has_other_batch_size():
            self._restart("the batch size has changed")
        if not self.reason and depth and self._cursor.is_innermost and position.length not in (None, length_of(header)):
            self._restart("the innermost loop has another length", depth)
        items = self._loaders.iterate(depth, header)
        may_have_other_size = not self.reason and position.batch_size is not None and not self._num_passes.get(depth)
        if position.num_passes and not may_have_other_size:
            return items
        # A loop that begins again must shuffle now, with the random numbers that a later resume will give it too.
        first = [*itertools.islice(items, 1)]
        if may_have_other_size and batch_size_of(first) != position.batch_size:
            self._restart("the batch size has changed", depth)
        return itertools.chain(first, items)

    def _restart(self, reason: str, depth: int | None = None) -> None:
        """Have the loop at some depth begin again. By default, that is the innermost one that has read a loader."""
        self.reason = reason
        if depth is None:
            readers = [each for each, count in self._num_passes.items() if count]
            depth = max(readers, default=self._cursor.target_depth or None)
        if depth == 0 and self._num_passes.get(0) != 1:
            raise UserError(
                f"{reason}, but the run's position is a count of batches in its outermost loop, so it would skip or "
                "repeat samples: use the former setting, or start a new run from this one's weights in another "
                "directory or store"
            )
        self._loaders.discard_stored()
        self._iterators.discard_loader_readers()
        if depth is not None:
            self._cursor.begin_again(depth)

    @contextmanager
    def restoring(self) -> Iterator[None]:
        """Context manager for restoring values, which spares what this epoch or this rank must have anew."""
        program = self._program
        spared = self._assigned_in_pass if self.reason else self._epoch_settings
        with assigned(program, "untracked", [*program.untracked, *spared]):
            yield
        for generator in self._own_generators:
            _seed(generator, next(self._seeds))

    def check_first_step(self, record: StepRecord) -> None:
        """Check that the ranks have their own samples, if there are more or fewer of them. All ranks call this.

        Raises:
            UserError: Two have the same, as when they have loaded rank 0's position in the data.
        """
        engine = self._engine
        if not self._has_other_ranks or engine.ranks.size == 1 or DATA in engine.config.checkpoint.allow_change:
            return
        batches = engine.ranks.all(record.data)
        if all(each == batches[0] for each in batches):
            raise UserError(
                f"all ranks have the same batch in step {engine.step + 1}, because each has continued from the state "
                "of rank 0: use the former number of ranks, or start a new run from this one's weights in another "
                f"directory or store. Only if the ranks should have the same, add {remedies.allow_change([DATA])}"
            )


def with_own_random_numbers[P: Place](place: P, engine: Engine, at_entry: Mapping[str, Any]) -> P:
    """Return rank 0's place with new states for the RNGs that the script has seeded differently on this rank.

    All ranks call this together. `at_entry` has the states with which this rank has reached its loop.
    """
    ranks = engine.ranks
    own_names = _unlike_first_rank(at_entry, engine)

    def with_own(states: Mapping[str, Any], moment: int) -> dict[str, Any]:
        seed_all(derive_seed(0, engine.step, ranks.rank, moment))
        seeded = read_rngs()
        return {**states, **{name: seeded[name] for name in own_names}}

    at_moments = {number: with_own(states, number) for number, states in place.rngs_at_moments.items()}
    place = replace(place, rngs=with_own(place.rngs, -1), rngs_at_moments=at_moments)
    write_rngs(at_entry)
    return place


def _unlike_first_rank(states: Mapping[str, Any], engine: Engine) -> list[str]:
    """Return the names of the RNG states that differ from those of rank 0. All ranks call this together."""
    hashes = {name: xxhash.xxh3_64_hexdigest(encode_state(state)) for name, state in states.items()}
    of_first = engine.ranks.first(hashes)
    return [name for name in hashes if hashes[name] != of_first.get(name)]


def _is_generator(value: Any) -> bool:
    return type(value) in GENERATORS  # a subclass may have no state, as `random.SystemRandom`


def _seed(generator: Any, seed: int) -> None:
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = type(generator.bit_generator)(seed).state
    elif isinstance(generator, torch.Generator):
        generator.manual_seed(seed)
    else:
        generator.seed(seed % 2**32)
