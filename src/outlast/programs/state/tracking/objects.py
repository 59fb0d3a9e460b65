"""Which objects are inspected, and how their members are read and written. Reading never calls user code."""

import argparse
import array
import ctypes
import dataclasses
import datetime
import functools
import gc
import io
import logging
import random
import re
import socket
import sys
import threading
import types
from collections import OrderedDict, UserDict, UserList, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto
from multiprocessing.process import BaseProcess
from pathlib import PurePath
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset, Sampler
from torch.utils.hooks import RemovableHandle

from outlast.core.gradients.numerics.rng import GENERATORS, load_generator_states
from outlast.programs.data.positions.observed_iterator import ObservedIterator
from outlast.utils.module_wrappers import unwrap
from outlast.utils.stored_types import DICTS, SCALARS, TEXT_TYPES
from outlast.utils.user_sources import is_user_module


class Wrapper:
    """The base of outlast's objects that hold a user's object. Only the attribute that holds it is inspected."""

    _wrapped_attribute: ClassVar[str]


MISSING: Any = object()

_SCALARS = (type(None), int, float, complex, str, bytes, np.generic, Enum)
_VALUES = (*_SCALARS, range, frozenset, PurePath, torch.dtype, torch.device, datetime.timedelta, *TEXT_TYPES)
_HANDLES = (io.IOBase, socket.socket, threading.Thread, type(threading.Lock()), type(threading.RLock()))
_RESOURCES = (
    *(*_HANDLES, BaseProcess, logging.Filterer, random.SystemRandom, np.memmap),
    *(torch.Stream, torch.Event, RemovableHandle),
)
_OWNERS = (nn.Module, Optimizer, Dataset, Sampler, DataLoader, Wrapper, types.CellType)
_CODE = (type, types.ModuleType, types.FunctionType)
_RECORDS = (types.SimpleNamespace, argparse.Namespace, UserDict, UserList, functools.partial, types.MethodType)
_OPAQUE_PACKAGES = (
    *("accelerate.", "torch._", "torch.distributed.", "torch.profiler.", "torchtitan.", "IPython.", "_pytest."),
)
"""Packages that are known to run a process, whose objects don't all show that by what they hold."""
_DRAWING_PACKAGES = ("matplotlib.", "wandb.")
"""Packages that draw and log, so that all of their objects belong to the process."""
_LOGGERS = "lightning.fabric.loggers."
_C_DATA = (ctypes._SimpleCData, ctypes.Array, ctypes.Structure)
MAX_C_DATA_BYTES = 1 << 20
"""The size of the largest ctypes object that a snapshot copies. A larger one is hashed."""
_MODULE_INTERNALS = frozenset(vars(nn.Module())) - {"training"}
_MADE_ON_DEMAND = ("step", "_opt_called", "_iterator", "_zero_grad_profile_name")
"""The attributes that PyTorch adds to an optimizer or a loader when it is used."""


class LoopNumber(int):
    """The base of `Step` and `Epoch`, which are stored and restored as plain integers."""

    def __reduce__(self) -> tuple[type[int], tuple[int]]:
        """Copy and serialize the number as a plain integer."""
        return int, (int(self),)


class Kind(Enum):
    """The category of an object, which determines how it is compared and stored."""

    VALUE = auto()
    ARRAY = auto()
    GENERATOR = auto()
    SEQUENCE = auto()
    SET = auto()
    DICT = auto()
    VARIABLES = auto()
    OBJECT = auto()
    ITERATOR = auto()
    """It can be seen to advance, but not stored."""
    OPAQUE = auto()
    """It isn't inspected. A table or a byte array is hashed, and of any other, only its replacement is seen."""
    RESOURCE = auto()
    """It belongs to the process, as a file, a progress bar or an experiment tracker does."""


@dataclasses.dataclass
class Scope:
    """Limits on what is inspected.

    Attributes:
        skipped: The objects whose state is saved elsewhere, or must not be, by id.
        registered: The ids of the modules and optimizers whose tensors are saved elsewhere.
        inspected: The ids of libraries' objects that are inspected whatever they hold.
        inspected_types: Classes whose instances all are.
        opaque_types: Classes whose instances aren't inspected.
        filters: Class -> a function of an instance and an attribute's name that returns whether to inspect it.
        blanks: Likewise, whether an attribute counts as None, because each process assigns it before it reads it.
        packages: The installed packages that count as the user's, because they run the loop.
        trainer_packages: Those of them that are a trainer's. Their objects are inspected, but not their modules and
            classes, which hold only caches, and would take seconds.
        follows_code: Whether to inspect the user's classes, closures and Python modules.
        tracks_modes: Whether the `training` flags of registered modules count.
        tracks_loggers: Whether to inspect Fabric's loggers. With peers, only the leader would have their rows, so that
            its loss would roll the run back.
        relocates_paths: Whether an absolute path below the working directory follows that to another host.
        initial_modules: The names of the Python modules that were imported when the loop began.
        omitted_variables: The variables that aren't inspected for now, by the `__name__` among them.
    """

    skipped: Mapping[int, Any] = dataclasses.field(default_factory=dict)
    registered: Collection[int] = ()
    inspected: Collection[int] = ()
    inspected_types: tuple[type, ...] = ()
    opaque_types: tuple[type, ...] = ()
    filters: Mapping[Any, Callable[[Any, str], bool]] = dataclasses.field(default_factory=dict)
    blanks: Mapping[Any, Callable[[Any, str], bool]] = dataclasses.field(default_factory=dict)
    packages: Collection[str] = ()
    trainer_packages: Collection[str] = ()
    follows_code: bool = True
    tracks_modes: bool = False
    tracks_loggers: bool = False
    relocates_paths: bool = False
    initial_modules: Collection[str] = dataclasses.field(default_factory=lambda: sys.modules)
    omitted_variables: Mapping[str, Collection[str]] = dataclasses.field(default_factory=dict)

    def skip(self, objects: Iterable[Any]) -> None:
        """Stop at these objects."""
        self.skipped = {**self.skipped, **{id(o): o for o in objects}}

    def is_users(self, module: Any) -> bool:
        """Return whether the Python module with this name is part of the user's program."""
        return type(module) is str and (module.partition(".")[0] in self.packages or is_user_module(module))

    def is_users_own(self, module: Any) -> bool:
        """Return whether the Python module with this name is part of the user's program, and not of a trainer."""
        return self.is_users(module) and module.partition(".")[0] not in self.trainer_packages

    def is_imported_late(self, module: Any) -> bool:
        """Return whether training has imported a library's module, so that a restarted process may lack it."""
        return module in sys.modules and module not in self.initial_modules and not self.is_users_own(module)

    def kind_of(self, value: Any) -> Kind:
        """Return how an object is tracked."""
        cls = type(value)
        if (kind := kind_of_class(cls)) is Kind.VALUE:
            return kind
        if id(value) in self.skipped or issubclass(cls, self.opaque_types):
            return Kind.OPAQUE
        if cls is io.StringIO and not value.closed:  # unlike a file's, its contents are only in this process
            return Kind.OPAQUE
        if kind:
            return Kind.VARIABLES if cls is dict and "__builtins__" in value else kind
        if (memory := c_memory(value)) is not None:
            return Kind.OBJECT if memory.nbytes <= MAX_C_DATA_BYTES else Kind.OPAQUE
        if issubclass(cls, _CODE):
            module = attributes(value).get("__name__") if issubclass(cls, types.ModuleType) else value.__module__
            is_followed = self.is_users(module) if cls is types.FunctionType else self.is_users_own(module)
            return Kind.OBJECT if self.follows_code and is_followed else Kind.OPAQUE
        return self.kind_in_library(value) if self.is_in_library(value) else Kind.OBJECT

    def is_in_library(self, value: Any) -> bool:
        """Return whether a value is an installed package's object, other than a layer, a dataset or a collection."""
        cls = type(value)
        is_known = kind_of_class(cls) or issubclass(cls, _CODE)
        is_inspected = id(value) in self.inspected or issubclass(cls, self.inspected_types)
        return not (is_known or is_inspected or self.is_users(cls.__module__))

    def kind_in_library(self, value: Any) -> Kind:
        """Inspect whatever is written in Python, except for progress bars, clients, queues and context managers."""
        cls = type(value)
        module = str(type(value).__module__)
        if issubclass(cls, Iterator):
            return Kind.ITERATOR
        is_standard = module.partition(".")[0] in sys.stdlib_module_names
        is_native = not (cls.__dictoffset__ or hasattr(cls, "__slots__"))
        if is_table(value):
            return Kind.OPAQUE
        if module.startswith(_DRAWING_PACKAGES):
            return Kind.RESOURCE
        is_excluded = module.startswith(_OPAQUE_PACKAGES) or (module.startswith(_LOGGERS) and not self.tracks_loggers)
        if is_native or is_excluded or (is_standard and hasattr(cls, "__exit__")):
            return Kind.RESOURCE if holds_resource(value) else Kind.OPAQUE
        return Kind.RESOURCE if (holds_resource(value) if is_standard else self._is_connected(value)) else Kind.OBJECT

    def _is_connected(self, value: Any) -> bool:
        """Return whether a library's object writes to the terminal, or its parts have a thread or a socket."""
        parts = [value]
        for depth in range(4):
            held = [member for part in parts for member in attributes(part).values() if type(member) not in SCALARS]
            if any(issubclass(type(member), socket.socket | threading.Thread) for member in held):
                return True
            if depth < 2 and not {id(sys.stdout), id(sys.stderr), id(sys.__stderr__)}.isdisjoint(map(id, held)):
                return True
            parts = [*filter(self.is_in_library, held)][:64]
        return False

    def members(self, value: Any, kind: Kind) -> dict[Any, Any]:
        """Return the items of a dictionary, the variables of a frame, or the attributes of an object."""
        cls = type(value)
        if kind is Kind.DICT and cls is dict:
            return value.copy()
        if kind is Kind.DICT:
            base: Any = next(base for base in (OrderedDict, *DICTS) if issubclass(cls, base))
            return dict(base.items(value))
        if kind is Kind.VARIABLES:
            variables = _variables(value, is_class=False)
            for name in self.omitted_variables.get(value.get("__name__"), ()):
                variables.pop(name, None)
            return variables
        if issubclass(cls, type):
            return _variables(value, is_class=True)
        if (memory := c_memory(value)) is not None:
            return {"value": bytes(memory)}
        if issubclass(cls, Wrapper):
            return {cls._wrapped_attribute: getattr(value, cls._wrapped_attribute)}
        if issubclass(cls, types.ModuleType):
            return {"__dict__": attributes(value)}
        return self._instance_members(value)

    def hidden_attributes(self, value: Any) -> dict[str, Any]:
        """Return the attributes of an object that `members` omits, although the object is incomplete without them."""
        members = self.members(value, Kind.OBJECT)
        hidden = {name: member for name, member in attributes(value).items() if name not in members}
        if isinstance(value, nn.Module):
            return {name: member for name, member in hidden.items() if name not in _MODULE_INTERNALS}
        if isinstance(value, Optimizer | DataLoader):
            return {name: member for name, member in hidden.items() if name not in _MADE_ON_DEMAND}
        return hidden

    def _instance_members(self, value: Any) -> dict[str, Any]:
        """Return the attributes and slots of an instance that are inspected, and its class if that is the user's."""
        cls = type(value)
        found = dict(attributes(value))
        for name, slot in _slots(cls).items():
            with suppress(AttributeError):
                found[name] = slot.__get__(value)
        if cls is types.FunctionType:
            found |= self._function_members(value)
        elif cls is types.CellType:
            with suppress(ValueError):
                found["cell_contents"] = value.cell_contents
        elif issubclass(cls, nn.Module):
            found = self._module_members(value, found)
        elif issubclass(cls, Optimizer | DataLoader):
            saved = ("state", "param_groups", "defaults") if id(value) in self.registered else ()
            for name in (*saved, *_MADE_ON_DEMAND):
                found.pop(name, None)
            # A loader may remember its latest iterator, which isn't stored with it.
            found = {name: None if type(each) is ObservedIterator else each for name, each in found.items()}
        for base, is_inspected in self.filters.items():
            if issubclass(cls, base):
                found = {name: member for name, member in found.items() if is_inspected(value, name)}
        for base, is_blank in self.blanks.items():
            if issubclass(cls, base):
                found = {name: None if is_blank(value, name) else member for name, member in found.items()}
        if self.follows_code and self.is_users(cls.__module__):
            found["__class__"] = cls
        return found

    def _function_members(self, function: types.FunctionType) -> dict[str, Any]:
        """Return a function's default arguments and closure cells, and its globals if they are the user's."""
        cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
        cells.pop("__classdict__", None)  # through which annotations see their class, whose variables are inspected
        found: dict[str, Any] = {"__defaults__": function.__defaults__, **cells}
        if self.is_users_own(function.__globals__.get("__name__")):
            found["__globals__"] = function.__globals__
        return found

    def _module_members(self, module: nn.Module, found: dict[str, Any]) -> dict[str, Any]:
        if isinstance(module, DistributedDataParallel) or unwrap(module) is not module:
            return dict(module._modules)
        found = {name: member for name, member in found.items() if name not in _MODULE_INTERNALS}
        found |= {name: child if child is None else unwrap(child) for name, child in module._modules.items()}
        if id(module) not in self.registered:
            return found | module._buffers | module._parameters
        if not self.tracks_modes:
            found.pop("training", None)  # a wrapper may have deleted it
        return found | {name: t for name, t in module._buffers.items() if name in module._non_persistent_buffers_set}


def _variables(value: Any, is_class: bool) -> dict[Any, Any]:
    """Return the variables of a frame, a Python module or a class, without data under names such as `__doc__`."""
    found = dict(vars(value) if is_class else value)
    found = {name: member for name, member in found.items() if not str(name).endswith("__") or callable(member)}
    if is_class:
        found["__bases__"] = value.__bases__
    return found


@functools.lru_cache(4096)
def kind_of_class(cls: type) -> Kind | None:
    """Return how the instances of a class are tracked, or None if that depends on the instance."""
    is_own = str(cls.__module__).startswith("outlast.") and not is_user_module(cls.__module__)
    is_resource = (is_own and not issubclass(cls, Wrapper)) or hasattr(cls, "_outlast_untracked")
    bases = {
        Kind.VALUE: _VALUES,
        Kind.RESOURCE: object if is_resource else _RESOURCES,
        Kind.OPAQUE: (torch.jit.ScriptModule, nn.UninitializedParameter),
        Kind.ARRAY: (Tensor, np.ndarray),
        Kind.GENERATOR: GENERATORS,
        Kind.SEQUENCE: (list, tuple, deque),
        Kind.SET: set,
        Kind.DICT: DICTS,
        Kind.OBJECT: (*_RECORDS, *_OWNERS),
    }
    return next((kind for kind, base in bases.items() if issubclass(cls, base)), None)


@functools.lru_cache(4096)
def can_create(cls: type) -> bool:
    """Return whether decoding may create an instance of a class, and give it its attributes and slots.

    That holds for any class whose instances have no other state, and no finalizer that would run on stored data.
    """
    allocators = (vars(base).get("__new__") for base in cls.__mro__)
    allocator = next(each for each in allocators if type(each) is types.BuiltinFunctionType)
    slots = [each for base in cls.__mro__ for each in vars(base).values() if type(each) is types.MemberDescriptorType]
    num_pointers = len(slots) + (cls.__dictoffset__ > 0) + (cls.__weakrefoffset__ > 0)
    has_native_fields = cls.__basicsize__ > object.__basicsize__ + num_pointers * ctypes.sizeof(ctypes.c_void_p)
    is_in_python = allocator in (object.__new__, types.SimpleNamespace.__new__) and not has_native_fields
    return is_in_python and kind_of_class(cls) in (None, Kind.OBJECT) and not hasattr(cls, "__del__")


def create(cls: type) -> Any:
    """Return an instance without attributes of a class that passes `can_create`. None of the class's code runs."""
    base: Any = types.SimpleNamespace if issubclass(cls, types.SimpleNamespace) else object
    return base.__new__(cls)


def is_native_or_process(value: Any) -> bool:
    """Return whether a value is a child process, or a native object of another library than NumPy and PyTorch."""
    base = getattr((cls := type(value)).__new__, "__self__", object)  # the class whose native code allocates it
    packages = {str(each.__module__).partition(".")[0] for each in (cls, base)}
    is_native = not (kind_of_class(cls) or callable(value) or packages & {*sys.stdlib_module_names, "numpy", "torch"})
    return is_native or issubclass(cls, BaseProcess)


def c_memory(value: Any) -> memoryview | None:
    """Return the bytes of a ctypes object, or of a `multiprocessing.Value` or `Array`, unless it holds a pointer."""
    cls = type(value)
    if cls.__module__ == "multiprocessing.sharedctypes" and "_obj" in attributes(value):
        value = value.get_obj()
    if not issubclass(type(value), _C_DATA) or not ctypes.sizeof(value):
        return None
    codes = re.sub(r":[^:]*:", "", memoryview(value).format)  # the codes of `struct`, without the names of fields
    is_described = codes != "B"  # as a union and a packed structure are not
    if not is_described or re.search(r"[PzZOX&]", codes):
        return None
    return memoryview((ctypes.c_ubyte * ctypes.sizeof(value)).from_buffer(value)).cast("B")


def raw_memory(value: Any) -> memoryview | None:
    """Return the bytes of a `bytearray`, an `array.array`, or an object that has `c_memory`."""
    return memoryview(value).cast("B") if type(value) in (bytearray, array.array) else c_memory(value)


def is_table(value: Any) -> bool:
    """Return whether an object is a data frame or a series of pandas."""
    return issubclass(type(value), getattr(sys.modules.get("pandas.core.generic"), "NDFrame", ()))


def holds_resource(value: Any, depth: int = 3) -> bool:
    """Return whether an object is a file, a socket, a thread or a lock, or has one among its attributes."""
    if kind_of_class(type(value)) or issubclass(type(value), _CODE):
        return issubclass(type(value), _HANDLES)
    return depth > 0 and any(
        holds_resource(member, depth - 1) for member in [*attributes(value).values()] or gc.get_referents(value)[:8]
    )


def attributes(value: Any) -> dict[str, Any]:
    """Return an object's `__dict__`, or an empty dictionary."""
    try:
        return object.__getattribute__(value, "__dict__") if type(value).__dictoffset__ else {}
    except AttributeError:  # an extension type, such as cffi's libraries, may not expose it
        return {}


@functools.lru_cache(4096)
def _slots(cls: type) -> dict[str, Any]:
    bases = () if cls is types.FunctionType else cls.__mro__
    found = (item for base in bases for item in vars(base).items() if type(item[1]) is types.MemberDescriptorType)
    return {name: slot for name, slot in found if name in ("__self__", "__func__") or not name.endswith("__")}


def resolve(roots: Any, path: Sequence[Any]) -> Any:
    """Follow a path of attribute names, keys and indices from `roots`, and return the value there or `MISSING`."""
    for key in path:
        if isinstance(roots, DICTS) and not (type(key) is str and key == "__dict__"):
            roots = roots.get(key, MISSING)
        elif isinstance(roots, list | tuple | deque) and isinstance(key, int):
            roots = roots[key] if key < len(roots) else MISSING
        elif isinstance(roots, type) and key in vars(roots):
            roots = vars(roots)[key]  # which may be a `staticmethod` or a property
        elif type(roots) is types.FunctionType and key in roots.__code__.co_freevars:
            roots = (roots.__closure__ or ())[roots.__code__.co_freevars.index(key)]
        elif roots is not MISSING:
            roots = getattr(roots, str(key), MISSING)
    return roots


def assign(owner: Any, key: Any, value: Any) -> None:
    """Set an item or an attribute, or delete it if `value` is `MISSING`."""
    if (memory := c_memory(owner)) is not None:
        memory[:] = value
        return
    is_registered = isinstance(owner, nn.Module) and (
        isinstance(value, nn.Module | nn.Parameter) or key in owner._modules | owner._buffers | owner._parameters
    )
    if isinstance(owner, dict | list | deque):
        if value is not MISSING:
            _change(owner, "__setitem__", key, value)
        elif key in owner:
            _change(owner, "__delitem__", key)
    elif is_registered or isinstance(owner, type | types.CellType) or key in (*_slots(type(owner)), "__class__"):
        base = next(base for base in (nn.Module, type, object) if isinstance(owner, base))
        base.__delattr__(owner, key) if value is MISSING else base.__setattr__(owner, key, value)  # pyright: ignore
    else:
        assign(attributes(owner), key, value)


def fill(target: Any, value: Any) -> None:
    """Overwrite a tensor, an array, a table, a random number generator or a collection in place."""
    if isinstance(target, GENERATORS):
        load_generator_states({"": target}, {"": value})
    elif isinstance(target, Tensor):
        with torch.inference_mode(target.is_inference()), torch.no_grad():
            if (target.shape, target.dtype) == (value.shape, value.dtype):
                for dim in (d for d, stride in enumerate(target.stride()) if not stride and target.numel()):  # expanded
                    target = target.narrow(dim, 0, 1)
                    value = value.narrow(dim, 0, 1)
                target.copy_(value)
            else:
                target.data = value.to(target.device, copy=True)
    elif isinstance(target, np.ndarray):
        target[...] = value
    elif is_table(target):
        target._update_inplace(value)  # pandas has no public way to change a table's shape in place
        target.attrs = value.attrs
    elif type(target) in (bytearray, array.array):
        target[:] = value
    elif type(target) is io.StringIO:
        target.__setstate__(value.__getstate__())  # pyright: ignore
    elif (memory := c_memory(target)) is not None:
        memory[:] = value
    elif target is not value:
        _change(target, "clear")
        _change(target, "update" if isinstance(target, set | dict) else "extend", value)


def _change(collection: Any, method: str, *args: Any) -> None:
    """Call a method that changes a collection. If a dictionary's class forbids that, call its built-in base's.

    The subclass comes first, because it may keep attributes in step with its items. But it needn't allow the reverse
    of what the program has done: diffusers' `FrozenDict` accepts new keys, and raises if one is deleted.
    """
    try:
        getattr(collection, method)(*args)
    except Exception:
        if not isinstance(collection, dict):
            raise  # a list that was extended in part would get some items twice
        base = OrderedDict if isinstance(collection, OrderedDict) else dict
        getattr(base, method)(collection, *args)
