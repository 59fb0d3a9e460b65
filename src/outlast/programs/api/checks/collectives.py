"""Checks of code that would see all ranks under DDP, but sees fewer under `--data-parallel`.

Groups compute their microbatches at different times, so a collective in a microbatch reaches at most the ranks of one
group. The world size is theirs too. Neither has a hook, so the functions and properties are wrapped before the script
runs. What changes the gradient is rejected. A read of the world size, whose use can't be observed, gets a warning.
"""

import functools
import os
import sys
import threading
import weakref
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

import torch
from torch import nn

from outlast.config.context import remedies
from outlast.config.context.launch_context import launch_context
from outlast.programs.api.checks.communication_hooks import accelerator_hooks, describe_hook
from outlast.programs.api.checks.microbatch_values import MicrobatchValues
from outlast.programs.api.checks.parity import require_parity
from outlast.programs.state.tracking.objects import attributes
from outlast.utils.import_hooks import when_imported
from outlast.utils.messages.log import logger
from outlast.utils.messages.startup_notices import StartupNotice
from outlast.utils.patching import assigned
from outlast.utils.user_sources import is_user_module

COLLECTIVES = (
    *("all_reduce", "all_gather", "all_gather_into_tensor", "all_gather_object", "all_to_all", "all_to_all_single"),
    *("broadcast", "broadcast_object_list", "gather", "gather_object", "reduce", "reduce_scatter"),
    "reduce_scatter_tensor",
)
"""The functions of `torch.distributed` whose result depends on the other ranks."""
_USUALLY_HARMLESS = ("broadcast", "broadcast_object_list", "gather_for_metrics", "pad_across_processes")
"""The collectives that don't bring other ranks' batches into a loss."""
_LIGHTNING = ("lightning.pytorch", "pytorch_lightning")
_GATHERS = {
    "torch.distributed": COLLECTIVES,
    "torch.distributed.nn.functional": COLLECTIVES,
    "torch.distributed.nn": COLLECTIVES,
    "accelerate.accelerator": [
        f"Accelerator.{name}" for name in ("gather", "gather_for_metrics", "reduce", "pad_across_processes")
    ],
    "accelerate.utils.operations": (
        "gather",
        "gather_object",
        "reduce",
        "broadcast",
        "broadcast_object_list",
        "pad_across_processes",
    ),
    **{f"{root}.core.module": ("LightningModule.all_gather",) for root in _LIGHTNING},
    **{
        f"{root}.strategies.single_device": ("SingleDeviceStrategy.all_gather", "SingleDeviceStrategy.reduce")
        for root in _LIGHTNING
    },
}
_WORLD_SIZES = {
    "torch.distributed": ("get_world_size",),
    "accelerate.accelerator": ("Accelerator.num_processes",),
    "transformers.training_args": ("TrainingArguments.world_size",),
    **{f"{root}.trainer.trainer": ("Trainer.world_size", "Trainer.num_devices") for root in _LIGHTNING},
}
_WORLD_SIZE_VARIABLE = sys.intern("WORLD_SIZE")
_PREPARES = {"accelerate.accelerator": ("Accelerator.prepare_scheduler", "Accelerator.prepare_data_loader")}
_MODEL_PREPARES = {"accelerate.accelerator": ("Accelerator.prepare_model",)}
_HANDLED_PACKAGES = frozenset(
    (
        "outlast",
        "torch",
        "torchtitan",
        "torchmetrics",
        "accelerate",
        "lightning",
        "lightning_fabric",
        "lightning_utilities",
        "pytorch_lightning",
    )
)
"""Their own collectives shard a model, forward a call that has been checked, or are replaced by an integration."""
_TRAINER_PACKAGES = frozenset(("transformers", "trl", "peft", "sentence_transformers"))
"""The integrations account for the world size that these read."""
_TRL_TRAINERS = {
    f"{name}_trainer" for name in ("sft", "dpo", "reward", "kto", "orpo", "cpo", "grpo", "rloo", "distillation")
}
_TRL_LOSSES = {"compute_loss", "_compute_loss", "get_batch_loss_metrics"}
"""These methods gather only for metrics, which `outlast.hf.subclasses.trl` averages over the step. KTO also gathers
its KL term there, which that module rejects itself."""

Connect = Callable[[], AbstractContextManager[Any]]


@dataclass(frozen=True)
class _Microbatch:
    """The arguments of `computing_microbatch`."""

    num_ranks: int
    connect: Connect | None
    is_checked: bool
    has_run_backward: Callable[[], bool]


class _ThreadState(threading.local):
    """What a thread is doing.

    Attributes:
        microbatch: Set while it computes one.
        checks_updates: Whether it is inside `checking_world_size_in_updates`.
        values: What its microbatches have left, if other groups may compute some of a step's.
    """

    microbatch: _Microbatch | None = None
    checks_updates = False
    values: "weakref.ref[MicrobatchValues] | None" = None


_thread = _ThreadState()
_reducing_functions = set[CodeType]()
"""The functions that have called a collective outside a microbatch."""
_unconnected_functions = set[CodeType]()
"""The functions that have found `torch.distributed` uninitialized in an update."""
_early_reads = dict[str, None]()
"""The warnings about the world size that wait for the run to begin."""
_loop_differences = dict[str, bool]()
"""The differences that accelerate's settings make if a custom loop begins, and whether each is certain."""
_synchronized_layers = weakref.WeakSet[nn.Module]()
"""The run's `SyncBatchNorm` layers, if its group lacks some of DDP's ranks."""
_warned = set[str]()
_wrappers = dict[FunctionType, Callable[..., Any]]()
"""The wrapper of each module-level function that has one."""


@functools.cache
def watch_collectives() -> None:
    """Wrap the collectives and the world sizes of the libraries that the script imports."""
    for table, wrap in (
        (_GATHERS, _checked_collective),
        (_WORLD_SIZES, _checked_world_size),
        (_PREPARES, _checked_prepare),
        (_MODEL_PREPARES, _checked_model_prepare),
    ):
        for module, names in table.items():
            when_imported(module, functools.partial(_wrap_all, names, wrap))
    _wrap_all(["is_initialized"], _checked_guard, torch.distributed)
    _wrap_imported_names()
    _wrap_all(["_Environ.__getitem__"], _checked_variable, os)


@contextmanager
def computing_microbatch(
    num_ranks: int,
    connect: Connect | None,
    is_checked: bool,
    values: MicrobatchValues,
    has_run_backward: Callable[[], bool],
) -> Iterator[None]:
    """Context manager in which a collective is checked for reaching as many ranks as DDP would have.

    Args:
        num_ranks: The number of this group's ranks.
        connect: Returns a context manager in which a library's collectives reach those ranks. None if they can't.
        is_checked: Whether heals and resumes are verified by computing single microbatches again.
        values: Records what the microbatch leaves, which a collective in the update must not get either.
        has_run_backward: Returns whether the gradient is known to exist, so that a collective can't change it.

    Raises:
        UserError: The gradient depends on the batches of ranks that the group lacks.
    """
    earlier, _thread.microbatch = _thread.microbatch, _Microbatch(num_ranks, connect, is_checked, has_run_backward)
    try:
        yield
    finally:
        _thread.microbatch = earlier
    if any(layer.training for layer in _synchronized_layers):  # in eval mode, they use no batch's statistics
        reject_difference(
            f"SyncBatchNorm normalizes each microbatch by itself, and not {_describe_ranks()}: "
            f"{describe_remedy(connect is not None)}"
        )
    if _wrappers and num_ranks < _ddp_ranks():
        _thread.values = weakref.ref(values)
        values.after_microbatch()


def checking_world_size_in_updates() -> AbstractContextManager[None]:
    """Return a context manager for a trainer that shows one rank's counts, which callbacks multiply by the world size.

    Otherwise a read in an update gets no warning. It commonly divides an all-reduced value, which stays right.
    """
    return assigned(_thread, "checks_updates", True)


def check_at_start(modules: Iterable[nn.Module], num_ranks: int, is_custom_loop: bool) -> None:
    """Name the places where the script has read a smaller world size, and check what it has built for all ranks.

    Raises:
        UserError: A setting of accelerate gives the run another batch than DDP's.
    """
    for line in _early_reads:
        warn_of_difference(line)
    for line, is_certain in _loop_differences.items() if is_custom_loop else ():
        if is_certain:
            reject_difference(line)
        else:
            warn_of_difference(line)
    _synchronized_layers.clear()
    if num_ranks < _ddp_ranks():
        layers = (layer for module in modules for layer in module.modules())
        _synchronized_layers.update(layer for layer in layers if isinstance(layer, nn.SyncBatchNorm))


def program_caller(*other_modules: str) -> str:
    """Return the line that has called this function's caller, or "" if that is in a package which outlast handles.

    `other_modules` are the modules of those packages that count as the program too.
    """
    caller = _caller().f_back
    assert caller
    is_handled = _package(caller) in _HANDLED_PACKAGES and caller.f_globals.get("__name__") not in other_modules
    return "" if is_handled else _place(caller)


def find_imported(
    functions: Container[Any], torch_modules: Container[str] = ()
) -> Iterator[tuple[ModuleType, str, FunctionType]]:
    """Yield the module, the name and the value of each global variable that holds one of some functions.

    Of torch's own modules, only `torch_modules` are searched, because its compiler recognizes the original functions.
    """
    for module_name, module in [*sys.modules.items()]:
        if module_name.partition(".")[0] == "torch" and module_name not in torch_modules:
            continue
        for name, member in [*attributes(module).items()]:
            if type(member) is FunctionType and member in functions:
                yield module, name, member


def _wrap_all(names: Iterable[str], wrap: Callable[[str, Any], Any], module: ModuleType) -> None:
    for path in names:
        class_name, _, name = path.rpartition(".")
        owner = getattr(module, class_name, None) if class_name else module
        if isinstance(member := getattr(owner, name, None), property):
            setattr(owner, name, member.getter(wrap(name, member.fget)))
        elif member is not None:
            setattr(owner, name, wrapper := wrap(name, member))
            if owner is module:
                _wrappers[member] = wrapper


def _wrap_imported_names() -> None:
    """Give the wrappers to the modules that have already imported the functions by name, as preloaded ones may have."""
    for module, name, function in find_imported(_wrappers):
        attributes(module)[name] = _wrappers[function]


def _checked_collective(name: str, collective: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(collective)
    def call(*args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling():
            return collective(*args, **kwargs)
        caller = _caller()
        if not (microbatch := _thread.microbatch):
            _reducing_functions.add(caller.f_code)
            _check_arguments(name, (args, kwargs), caller)
            return collective(*args, **kwargs)
        if _package(caller) in _HANDLED_PACKAGES or _gathers_for_metrics(caller):
            return collective(*args, **kwargs)
        if microbatch.connect and microbatch.num_ranks == _ddp_ranks():
            if microbatch.is_checked:
                warn_of_difference(
                    f"{_place(caller)} calls {name} in a microbatch, but heals and resumes are verified by computing "
                    f"one microbatch alone, and so would fail: pass {remedies.option('check', False)}"
                )
            with microbatch.connect():
                return collective(*args, **kwargs)
        report_collective(_place(caller), name, is_in_trainer=_package(caller) == "trl")
        return collective(*args, **kwargs)

    return call


def report_collective(place: str, name: str, is_in_trainer: bool = False) -> None:
    """Reject a microbatch's collective that misses some ranks. Only warn if it is unlikely to change the gradient.

    Args:
        place: The line that calls it.
        name: The collective.
        is_in_trainer: Whether that line belongs to TRL, whose integration rejects the collectives that matter.
    """
    microbatch = _thread.microbatch
    text = (
        f"{place} calls {name} in a microbatch, but that collective doesn't reach {_describe_ranks()}: "
        f"{describe_remedy(bool(microbatch and microbatch.connect))}"
    )
    if is_in_trainer or name in _USUALLY_HARMLESS or (microbatch and microbatch.has_run_backward()):
        warn_of_difference(text)
    else:
        reject_difference(text)


def _check_arguments(name: str, arguments: Any, caller: FrameType) -> None:
    """Warn if a collective in the update gets a value that only this group's microbatches have computed."""
    values = _thread.values and _thread.values()
    if values and _may_skip_collective(caller) and (source := values.source_of(arguments)):
        warn_of_difference(
            f"{_place(caller)} calls {name} on a value that equals a microbatch's {source}, but that collective "
            f"doesn't reach {_describe_ranks()}: if the value comes from there, use step.loss or microbatch.values, or "
            "in a trainer, call self.log in the microbatch"
        )


def _checked_guard(_: str, is_initialized: Callable[[], bool]) -> Callable[[], bool]:
    @functools.wraps(is_initialized)
    def call() -> bool:
        result = is_initialized()
        if result or torch.compiler.is_compiling():
            return result
        if not (microbatch := _thread.microbatch):
            if launch_context.has_begun:
                _unconnected_functions.add(_caller().f_code)
            return result
        if _may_skip_collective(caller := _caller()):
            warn_of_difference(
                f"{_place(caller)} finds torch.distributed uninitialized in a microbatch, so it skips any collective "
                f"that would reach {_describe_ranks()}: {describe_remedy(microbatch.connect is not None)}"
            )
        return result

    return call


def _checked_world_size(name: str, get_size: Callable[..., int]) -> Callable[..., int]:
    @functools.wraps(get_size)
    def call(*args: Any, **kwargs: Any) -> int:
        size = get_size(*args, **kwargs)
        if not torch.compiler.is_compiling():
            _check_read(name, size, _caller())
        return size

    return call


def _checked_variable(_: str, get_item: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    @functools.wraps(get_item)
    def call(environ: Any, key: Any) -> Any:
        value = get_item(environ, key)
        # A literal is interned, whereas code that copies or prints the whole environment gets new strings from it.
        if key is not _WORLD_SIZE_VARIABLE or torch.compiler.is_compiling():
            return value
        caller = _caller()
        outermost = type(environ).__getitem__  # which may be a later wrapper of this function
        while caller.f_code in (outermost.__code__, Mapping.get.__code__, os.getenv.__code__) and caller.f_back:
            caller = caller.f_back
        if value.isdecimal() and _is_users(caller):
            _check_read(key, int(value), caller)
        return value

    return call


def _check_read(name: str, size: int, caller: FrameType) -> None:
    """Warn if code has read a smaller world size than DDP's, or DDP's without having its collectives."""
    if size > 1 and caller.f_code in _unconnected_functions and _may_skip_collective(caller):
        warn_of_difference(
            f"{_place(caller)} reads {name}, which is {size}, but finds torch.distributed uninitialized, so it may "
            f"average a value that it hasn't reduced: test {name} > 1 instead of is_initialized()"
        )
    is_in_update = launch_context.has_begun and not _thread.microbatch
    if is_in_update and (not _thread.checks_updates or caller.f_code in _reducing_functions):
        return
    is_relevant = _may_skip_collective(caller) if _thread.microbatch else _is_users(caller)
    if not is_relevant or size >= _ddp_ranks():
        return
    line = (
        f"{_place(caller)} reads {name}, which is {size} and doesn't count {_describe_ranks()}: to scale a learning "
        "rate, a batch size, accumulation steps or a schedule, use outlast.get_data_parallel_size(); keep it where it "
        "splits data by rank, sets up torch.distributed or averages a collective's result"
    )
    if launch_context.has_begun:
        warn_of_difference(line)
    else:
        _early_reads[line] = None


def _checked_prepare(name: str, prepare: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(prepare)
    def call(accelerator: Any, *args: Any, **kwargs: Any) -> Any:
        has_fewer_ranks = accelerator.state.num_processes < _ddp_ranks()
        if has_fewer_ranks and accelerator.split_batches:
            _loop_differences[f"split_batches doesn't divide a batch among {_describe_ranks()}: divide its size"] = True
        elif has_fewer_ranks and name == "prepare_scheduler" and accelerator.step_scheduler_with_optimizer:
            line = f"a prepared scheduler doesn't step once for each of {_describe_ranks()}: size it in optimizer steps"
            _loop_differences[line] = False
        return prepare(accelerator, *args, **kwargs)

    return call


def _checked_model_prepare(_: str, prepare: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(prepare)
    def call(accelerator: Any, *args: Any, **kwargs: Any) -> Any:
        for name in accelerator_hooks(accelerator):
            _loop_differences[describe_hook(name)] = False
        return prepare(accelerator, *args, **kwargs)

    return call


def _caller() -> FrameType:
    """Return the frame that has called the wrapper which calls this."""
    # A variable with this function's own frame would be a reference cycle, which keeps all callers' tensors alive.
    return sys._getframe(2)


def _is_users(frame: FrameType) -> bool:
    return is_user_module(frame.f_globals.get("__name__"))


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _gathers_for_metrics(frame: FrameType) -> bool:
    module = str(frame.f_globals.get("__name__")).rpartition(".")[2]
    is_in_loss = not _TRL_LOSSES.isdisjoint(frame.f_code.co_qualname.split("."))
    return _package(frame) == "trl" and module in _TRL_TRAINERS and is_in_loss


def _may_skip_collective(frame: FrameType) -> bool:
    """Return whether code that uses the ranks may compute something else if it finds only one."""
    return _package(frame) not in _HANDLED_PACKAGES | _TRAINER_PACKAGES


def _place(frame: FrameType) -> str:
    return f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}"


def _ddp_ranks() -> int:
    return launch_context.ddp_ranks or 1


def _describe_ranks() -> str:
    return f"the {_ddp_ranks()} ranks that DDP would have"


def describe_remedy(can_connect: bool) -> str:
    """Return how to give a loss the batches of all ranks. `can_connect` says whether real ranks would do that."""
    in_one_rank = "use --data-parallel 1 with the combined batch size"
    if not can_connect:
        return in_one_rank
    options = f"--ranks-per-group {_ddp_ranks()} and {remedies.option('check', False)}"
    return f"pass {options}, so that one group has all of them, or {in_one_rank}"


def reject_difference(text: str) -> None:
    """Reject a difference from DDP that changes the model, or log it if the user has allowed that."""
    require_parity(f"unlike under DDP, {text}", launch_context.config.checkpoint.allow_change)
    warn_of_difference(text)


def warn_of_difference(text: str) -> None:
    """Log a warning about a difference from DDP, unless this process has logged it."""
    if text not in _warned:
        _warned.add(text)
        message = f"warning: unlike under DDP, {text}"
        logger.warning(StartupNotice("fewer_ranks", message))
