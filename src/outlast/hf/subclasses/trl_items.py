"""Turns the expensive calls with which a TRL trainer generates and scores completions into items of `step.map`.

Every group runs the code around those calls on the entire generation batch, so TRL's own advantages, token counts and
metrics cover all of it.
"""

import copy
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import wraps
from typing import Any

import torch
from torch import Tensor

from outlast.frameworks.mixins import original_class
from outlast.frameworks.subclasses import is_from, is_user_class, user_attributes
from outlast.hf.subclasses import trl
from outlast.programs.api.step import Step
from outlast.programs.data.batch_contents import copy_batch
from outlast.utils.patching import assigned, replaced

_BY_ROW = ("rollout_func", "_calculate_rewards", "_get_per_token_logps_and_entropies", "_compute_rollout_logps")
"""Besides generation, the calls whose arguments and results have one row per completion."""
_RECORDS = ("_metrics", "_pending_metrics", "_pending_extra_logs")
TABLES = ("_logs", "_textual_logs")
"""The nested lists to which a trainer appends. It reads the tables only with `log_completions`."""


class GenerationItems:
    """Divides a trainer's generation among the groups.

    Args:
        trainer: A TRL trainer that buffers completions.
        size: The completions per item.
        is_reproducible: As for `step.map`.
        covers_overrides: Whether a subclass's override of a call is part of the item. Otherwise every group runs it, so
            that it may keep state, and only its call of TRL's method is divided.
    """

    def __init__(self, trainer: Any, size: int, is_reproducible: bool, covers_overrides: bool) -> None:
        self._trainer = trainer
        self._size = size
        self._is_reproducible = is_reproducible
        self._covers_overrides = covers_overrides
        self._is_in_item = False
        if hasattr(trainer, "_fill_buffer"):
            self._names = ("_fill_buffer",)
        elif getattr(trainer, "tools", None) or getattr(trainer, "environment_factories", None):
            self._names = ("_generate_and_score_completions",)  # an environment's state lasts from reset to reward
        else:
            self._names = (
                *_BY_ROW,
                "_generate_single_turn" if hasattr(trainer, "_generate_single_turn") else "_generate",
            )

    @contextmanager
    def dividing(self, step: Step) -> Iterator[None]:
        """Context manager in which the trainer's expensive calls go through `step.map`."""
        t = self._trainer
        model = t.model.get_base_model() if hasattr(t.model, "get_base_model") else t.model
        with ExitStack() as stack:
            if getattr(model, "_require_grads_hooks", None):  # with gradient checkpointing, each item would add a hook
                enable = model.enable_input_require_grads
                replace = lambda: (model.disable_input_require_grads(), enable())  # noqa: E731
                stack.enter_context(replaced(model, "enable_input_require_grads", replace))
            for name in (name for name in self._names if getattr(t, name, None)):
                classes = (c for c in original_class(t).__mro__ if name in vars(c) and not is_user_class(c))
                owner = t if self._covers_overrides else next(classes, t)
                stack.enter_context(replaced(owner, name, self._divided(step, getattr(owner, name))))
            yield

    def _divided(self, step: Step, function: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            if self._is_in_item:
                return function(*args, **kwargs)
            arguments: dict[Any, Any] = dict(enumerate(args)) | kwargs

            def compute(item: dict[Any, Any]) -> tuple[Any, dict[str, Any]]:
                given = arguments | copy_batch(item)
                with replaced(self, "_is_in_item", True), self._recording() as effects:
                    result = function(*(given[i] for i in range(len(args))), **{name: given[name] for name in kwargs})
                return result, effects

            data = {key: value for key, value in arguments.items() if isinstance(value, list | dict | Tensor)}
            items = _split(data, self._size) if len(self._names) > 1 else [data]
            computed = step.map(compute, items, reproducible=self._is_reproducible)
            results = [result for result, _ in computed]
            sizes = [max(_lengths(item), default=0) for item in items]
            self._apply([effects for _, effects in computed], sizes)
            return _join(results, sizes) if len(results) > 1 else results[0]

        return call

    @contextmanager
    def _recording(self) -> Iterator[dict[str, Any]]:
        """Context manager that moves what an item adds to the trainer's logs and buffers into a dictionary."""
        t = self._trainer
        effects = dict[str, Any]()
        before = dict(vars(self._trainer))
        names = [name for name in (*_RECORDS, *(TABLES if before.get("log_completions") else ())) if name in before]
        with _recording_lists(t, names, omitted="images") as records, assigned(t.state, "num_input_tokens_seen", 0):
            yield effects
            effects["records"] = records
            effects["tokens"] = t.state.num_input_tokens_seen
        effects["buffers"] = {n: v for n, v in vars(t).items() if n.startswith("_buffered") and v is not before.get(n)}

    def _apply(self, effects: Sequence[dict[str, Any]], sizes: Sequence[int]) -> None:
        """Apply the items' effects in order. As between TRL's processes, a column that an item lacks is None there."""
        t = self._trainer
        extra = [each["records"].get("_pending_extra_logs", {}) for each in effects]
        for each, columns, size in zip(effects, extra, sizes, strict=True):
            columns |= {name: [None] * size for others in extra for name in others if name not in columns}
            _extend(vars(t), each["records"])
            vars(t).update(each["buffers"])
            t.state.num_input_tokens_seen += each["tokens"]


def recording_evaluation_logs(trainer: Any) -> AbstractContextManager[dict[str, Any]]:
    """Return a context manager that moves what TRL logs for a batch into a dictionary, for `add_evaluation_logs`."""
    own = vars(trainer).keys() - user_attributes(trainer).keys() if is_from(trainer, "trl") else set[str]()
    tables = TABLES if getattr(trainer, "log_completions", False) else ()
    return _recording_lists(trainer, sorted(own & {*trl.NAMES, *_RECORDS, *tables}))


def add_evaluation_logs(trainer: Any, records: dict[str, Any]) -> None:
    """Append a batch's recorded metrics and table rows to a TRL trainer's."""
    _extend(vars(trainer), records)


@contextmanager
def _recording_lists(trainer: Any, names: Sequence[str], omitted: str = "") -> Iterator[dict[str, Any]]:
    """Context manager that moves what is appended to some attributes' nested lists into a dictionary."""
    records = dict[str, Any]()
    with ExitStack() as stack:
        for name in names:
            stack.enter_context(replaced(trainer, name, _emptied(vars(trainer)[name])))
        yield records
        records |= {name: _plain(vars(trainer)[name], omitted) for name in names}


def _lengths(value: Any) -> set[int]:
    """Return the lengths of the lists and tensors in nested dictionaries. The rows of pixels aren't completions."""
    if isinstance(value, dict):
        return {n for key, part in value.items() for n in ({-1} if "pixel" in str(key) else _lengths(part))}
    return {len(value) if isinstance(value, list) or (isinstance(value, Tensor) and value.ndim) else -1}


def _split(data: dict[Any, Any], size: int) -> list[dict[Any, Any]]:
    """Split a call's arguments into items of `size` rows, or into one item if their rows don't correspond."""

    def rows(value: Any, start: int) -> Any:
        return {k: rows(v, start) for k, v in value.items()} if isinstance(value, dict) else value[start : start + size]

    count, *others = _lengths(data) or {0}
    return [data] if others or count <= 0 else [rows(data, start) for start in range(0, count, size)]


def _join(parts: Sequence[Any], sizes: Sequence[int]) -> Any:
    """Concatenate the results of items with the given numbers of rows."""
    if isinstance(parts[0], tuple):
        return tuple(_join_rows(column, sizes) for column in zip(*parts, strict=True))
    if isinstance(parts[0], dict):
        return {
            key: _join_rows([p.get(key) for p in parts], sizes) for key in dict.fromkeys(k for p in parts for k in p)
        }
    return _join_rows(parts, sizes)


def _join_rows(parts: Sequence[Any], sizes: Sequence[int]) -> Any:
    """Concatenate lists or tensors. Any other value belongs to each row of its item, as a `rollout_func`'s does."""
    if all(part is None for part in parts):
        return None
    if all(isinstance(part, Tensor) and part.ndim for part in parts):
        return torch.cat([*parts])
    return [row for p, size in zip(parts, sizes, strict=True) for row in (p if isinstance(p, list) else [p] * size)]


def _emptied(records: Any) -> Any:
    empty = copy.copy(records)
    empty.clear()
    if isinstance(records, dict) and not hasattr(records, "default_factory"):
        empty.update({key: _emptied(part) for key, part in records.items()})
    return empty


def _plain(records: Any, omitted: str) -> Any:
    if isinstance(records, list | deque):
        return [*records]
    return {key: _plain(part, omitted) for key, part in records.items() if key != omitted}


def _extend(records: Any, added: Any) -> None:
    if isinstance(added, list):
        records.extend(added)
    else:
        for key, part in added.items():
            _extend(records[key], part)
