"""The side effects of code that has run out of turn, in the form in which they travel to other processes."""

import json
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from outlast.programs.state.tracking.objects import MISSING, assign, fill, resolve
from outlast.programs.state.tracking.snapshot import Path
from outlast.programs.state.value_encoding import Decoder, Encoder, UnsupportedValue


class Write(NamedTuple):
    """A change to one of the program's values.

    Attributes:
        path: The attribute names, keys and indices that lead to it from a root.
        action: "set", "delete", "fill" or "append".
        value: The new value, the new contents, or the appended items.
    """

    path: Path
    action: str
    value: Any

    def apply(self, roots: Mapping[Any, Any]) -> None:
        """Make the change. Do nothing if the value's owner doesn't exist."""
        owner = resolve(roots, self.path[:-1])
        present = resolve(roots, self.path)
        if self.action == "append" and isinstance(present, list | deque):
            present.extend(self.value)
        elif self.action == "fill" and isinstance(present, Optimizer | LRScheduler):
            present.load_state_dict(self.value)
        elif self.action == "fill" and not (present is MISSING or present is None):
            fill(present, self.value)
        elif self.action != "fill" and not (owner is MISSING or owner is None):
            assign(owner, self.path[-1], MISSING if self.action == "delete" else self.value)


class Call(NamedTuple):
    """A call of a method, such as a metric's `update` or a trainer's `log`, which every process has to repeat.

    Attributes:
        path: Leads from a root to the object. It is empty for the framework's own object.
        method: The method's name.
        args: Its positional arguments.
        kwargs: Its keyword arguments.
        autocast_dtype: The dtype of the autocast region in which it was made, if any.
    """

    path: Path
    method: str
    args: Sequence[Any]
    kwargs: dict[str, Any]
    autocast_dtype: torch.dtype | None = None


class Output(NamedTuple):
    """A value that the code has produced for its caller, such as a prediction."""

    name: str
    value: Any


CALL_RESULT = "result of the call"
"""The name of the `Output` after a `Call` that has returned something. The repeated call must return the same."""
Effect = Write | Call | Output
_KINDS: dict[str, Any] = {kind.__name__: kind for kind in (Write, Call, Output)}


class EffectRecord:
    """Copies of some effects, in their order.

    Args:
        max_bytes: The total size of their large tensors, above which they aren't sent.

    Attributes:
        obstacle: Names the first effect that other processes can't replay, or is empty.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._num_bytes = 0
        self._effects: list[_Copy | Effect] = []
        """Those that can't be sent are kept as they are."""
        self.obstacle = ""

    def add(self, name: str, effect: Effect) -> None:
        """Record an effect. If it can't be sent, `name` describes it to the user as the obstacle."""
        encoder = _StridedEncoder()
        try:
            plain = [type(effect).__name__, *map(encoder.encode, effect)]
        except (UnsupportedValue, RecursionError):
            self._add_unsent(name, effect)
            return
        num_bytes = sum(t.nbytes for t in encoder.tensors)
        if self._num_bytes + num_bytes > self._max_bytes:
            self._add_unsent(f"{name}, with more than {self._max_bytes >> 20} MiB,", effect)
            return
        self._num_bytes += num_bytes
        self._effects.append(_Copy(plain, [t.clone() for t in encoder.tensors]))

    def _add_unsent(self, name: str, effect: Effect) -> None:
        self._effects.append(effect)
        self.add_obstacle(name)

    def add_obstacle(self, name: str) -> None:
        """Note an effect that can't be replayed, so that every process has to run the code itself."""
        self.obstacle = self.obstacle or name

    def effects(self, only_copies: bool = False) -> list[Effect]:
        """Return new copies of the effects. Unless `only_copies` is set, include those that can't be sent."""
        found = (each for each in self._effects if isinstance(each, _Copy) or not only_copies)
        return [
            _decode(each.plain, _StridedDecoder(each.tensors)) if isinstance(each, _Copy) else each for each in found
        ]

    def encode(self) -> tuple[str, list[Tensor]]:
        """Return the effects as JSON and tensors, for `decode_effects`. After an obstacle there are none."""
        copies = [] if self.obstacle else [each for each in self._effects if isinstance(each, _Copy)]
        text = json.dumps([each.plain for each in copies], separators=(",", ":"))
        return text, [t for each in copies for t in each.tensors]


def decode_effects(encoded: Sequence[Any]) -> list[Effect]:
    """Return the effects that `EffectRecord.encode` has serialized."""
    text, tensors = encoded
    decoder = _StridedDecoder(tensors)
    return [_decode(plain, decoder) for plain in json.loads(text)]


def outputs_in(effects: Sequence[Effect]) -> dict[str, Any]:
    """Return the values of the `Output` effects, by name."""
    return {effect.name: effect.value for effect in effects if isinstance(effect, Output)}


def describe(path: Path) -> str:
    """Format a path as a dotted name, such as `module.losses`."""
    return ".".join(map(str, path))


class _Copy(NamedTuple):
    plain: list[Any]
    tensors: list[Tensor]


def _decode(plain: Sequence[Any], decoder: Decoder) -> Effect:
    kind, *fields = plain
    return _KINDS[kind](*map(decoder.decode, fields))


class _StridedEncoder(Encoder):
    """Also records a tensor's strides, because they decide the order in which a metric sums its elements."""

    def _tensor(self, tensor: Tensor) -> list[Any]:
        plain = super()._tensor(tensor)
        return plain if tensor.is_contiguous() else ["strided", tensor.stride(), plain]


class _StridedDecoder(Decoder):
    def decode(self, plain: Any) -> Any:
        match plain:
            case ["strided", strides, inner]:
                dense = super().decode(inner)
                tensor = torch.empty_strided(dense.shape, strides, dtype=dense.dtype, device=dense.device)
                fill(tensor, dense)
                return tensor
            case _:
                return super().decode(plain)
