"""The data position in torchtitan's own checkpoints: taken from the one that starts a run, and given to the last."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from typing import Any

from outlast.errors import DataError
from outlast.programs.data.streams.position import StreamPosition
from outlast.programs.data.streams.state_encoding import decode_state, encode_state
from outlast.titan import internals
from outlast.titan.data_loaders import TrainerLoaders
from outlast.titan.data_stream import LoaderPass, LoaderStream, unpack_state

RestoreShard = Callable[[int, Any, int], None]
"""Given a shard's number, its new loader and the checkpoint's step, loads the shard's position into the loader."""

_KEY = "dataloader"
_REMEDY = f"add {_KEY!r} to the checkpoint config's exclude_from_loading, to read the data from its start"


class _PositionCatcher:
    """Stands in for a loader while a checkpoint is loaded, and keeps the state that it is given.

    The loader itself can't be asked afterwards: `datasets` streams report a loaded state only once they have used it.
    """

    def __init__(self, loader_pass: LoaderPass | None) -> None:
        self._pass = loader_pass
        self.origin: bytes | None = None

    def state_dict(self) -> dict[str, Any]:
        return self._pass.loader.state_dict() if self._pass else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if self._pass and state:
            try:
                self.origin = encode_state(unpack_state(state))
            except TypeError as e:
                raise DataError(
                    f"the data loader's state in torchtitan's checkpoint can't be kept ({e}): expected numbers, "
                    f"strings, tensors and containers of them; {_REMEDY}"
                ) from None
            self._pass.loader.load_state_dict(state)  # which rejects another data-parallel degree


def load_origins(
    trainer: Any, loaders: TrainerLoaders, shards: int, load: Callable[[], int], restore_shard: RestoreShard | None
) -> list[bytes | None]:
    """Load torchtitan's checkpoint, if any, and return each shard's encoded loader state in it.

    Raises:
        DataError: The checkpoint's position can't be used.
    """
    with closing(iter(loaders.stream())) as unsplit:
        with _replacing_loader(trainer, catcher := _PositionCatcher(None if restore_shard else unsplit)):
            step = load()
    if restore_shard and step:
        origins = list[bytes | None]()
        for shard in range(shards):
            with closing(iter(loaders.stream(shard, shards))) as loader_pass:
                restore_shard(shard, catcher := _PositionCatcher(loader_pass), step)
            origins.append(catcher.origin)
        return origins
    if catcher.origin and shards > 1:
        raise DataError(
            f"torchtitan's checkpoint has a position in the unsplit data, but data_shards is {shards}: leave "
            f"data_shards out to continue from that position, or {_REMEDY}"
        )
    return [catcher.origin] * shards


@contextmanager
def saving_position(trainer: Any, stream: LoaderStream, at: StreamPosition | None) -> Iterator[None]:
    """Context manager in which torchtitan's checkpoints hold a position in a stream, or no loader state for None."""
    with closing(position := _SavedPosition(stream, at)), _replacing_loader(trainer, position):
        yield


class _SavedPosition:
    """Stands in for a loader while a checkpoint is saved. It reads only if the checkpoint has more than the model."""

    def __init__(self, stream: LoaderStream, at: StreamPosition | None) -> None:
        self._stream = stream
        self._at = at
        self.close = stream.close

    def state_dict(self) -> dict[str, Any]:
        if self._at is None:
            return {}
        loader_pass = iter(self._stream)
        index = 0
        snapshot = self._at.snapshot()
        if snapshot and (encoded := snapshot.workers[0].encoded):
            loader_pass.load_state_dict(decode_state(encoded)["iterator"])
            index = snapshot.num_batches
        for _ in range(index, self._at.index):
            next(loader_pass)
        return loader_pass.loader.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Do nothing. `torch.distributed.checkpoint` recognizes a stateful object by both methods."""


@contextmanager
def _replacing_loader(trainer: Any, substitute: Any) -> Iterator[None]:
    states = getattr(internals.checkpointer(trainer), "states", {})
    original = {_KEY: states[_KEY]} if _KEY in states else {}
    states.update(dict.fromkeys(original, substitute))
    try:
        yield
    finally:
        states.update(original)
