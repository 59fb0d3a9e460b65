"""What a store's driver would find in a script's process, and how the helper that runs the driver takes that over."""

import functools
import io
import os
import pickle
import sys
import threading
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import cloudpickle
import fsspec
from fsspec.config import conf
from fsspec.registry import known_implementations, registry

_UNUSABLE_DRIVER = (
    "the store's driver runs in a helper process, to which its class or its options can't be copied ({}): keep locks "
    "and open connections out of fsspec.config.conf, or pass the credentials through the environment"
)
_INSTANCE_CACHE = ("_cache", "_instantiation_lock", "_latest", "_pid")
"""The attributes in which fsspec keeps the instances of a driver's class. A copy of the class gets its own."""

_adoption_lock = threading.Lock()
_load = functools.lru_cache(pickle.loads)  # for new objects, fsspec would create another client


@dataclass(frozen=True)
class DriverSettings:
    """The settings of a process. Each request has them, because a script may change them, as to renew credentials.

    Attributes:
        environment: The environment variables.
        directory: The working directory, or "" if that has been deleted.
        import_path: `sys.path`.
        protocol: The scheme of the store's URL.
        pickled_driver: The driver's class or that class's name, and its entries in `fsspec.config.conf`.
    """

    environment: dict[str, str]
    directory: str
    import_path: list[str]
    protocol: str
    pickled_driver: bytes

    @classmethod
    def capture(cls, address: str) -> Self:
        """Return this process's settings for a store, without importing its driver.

        Raises:
            ImportError: The driver or its options can't be copied.
        """
        environment = {}
        for name in os.environ:
            with suppress(KeyError):  # another thread has deleted the variable
                environment[name] = os.environ[name]
        directory = ""
        with suppress(FileNotFoundError):
            directory = str(Path.cwd())
        protocol = address.partition("://")[0]
        return cls(environment, directory, [*map(str, sys.path)], protocol, _pickle_driver(protocol))

    def adopt(self) -> None:
        """Give this process the settings.

        Raises:
            ImportError: The driver or its options can't be copied.
        """
        with _adoption_lock:
            for name in os.environ.keys() - self.environment.keys():
                del os.environ[name]
            os.environ.update(self.environment.items() - os.environ.items())
            if self.directory:
                os.chdir(self.directory)
            sys.path = self.import_path
            try:
                driver, options = _load(self.pickled_driver)
            except Exception as error:  # a module may raise anything when it is imported
                raise ImportError(_UNUSABLE_DRIVER.format(error)) from None
            if driver and driver != _class_name(self.protocol):
                fsspec.register_implementation(self.protocol, driver, clobber=True)
            conf.update(options)


class _DriverPickler(cloudpickle.Pickler):
    """Pickles the classes and functions of the script itself by value, since the helper can't import them."""

    def reducer_override(self, obj: Any) -> Any:
        reduction: Any = super().reducer_override(obj)
        if reduction is not NotImplemented and isinstance(obj, type(fsspec.AbstractFileSystem)):
            attributes, _ = reduction[2]
            for name in _INSTANCE_CACHE:
                attributes.pop(name, None)
        return reduction


def _pickle_driver(protocol: str) -> bytes:
    driver = registry.get(protocol) or _class_name(protocol)
    # A driver has several protocols, such as gs and gcs, and takes the options of all.
    protocols = [protocol, *(name for name in known_implementations if _class_name(name) == _class_name(protocol))]
    declared = getattr(driver, "protocol", ())
    protocols += [declared] if isinstance(declared, str) else declared
    options = {name: conf.get(name, {}) for name in protocols}
    stream = io.BytesIO()
    try:
        _DriverPickler(stream).dump((driver, options))
    except Exception as error:  # an object may raise anything when it is pickled
        raise ImportError(_UNUSABLE_DRIVER.format(error)) from None
    return stream.getvalue()


def _class_name(protocol: str) -> str | None:
    return known_implementations.get(protocol, {}).get("class")
