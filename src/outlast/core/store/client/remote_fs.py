"""File operations on an fsspec URL or a directory, with a timeout for stalled transfers.

fsspec's drivers find credentials as usual: in the environment, in the cloud tools' config files, or from the instance's
role. For a process with a user's code, they run in a helper; see `driver_isolation.py`. Imports no torch, and imports
fsspec lazily.
"""

import errno
import logging
import math
import os
import re
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import CancelledError
from contextlib import contextmanager, suppress
from functools import partial, wraps
from pathlib import Path, PurePath
from typing import Any, Concatenate

from outlast.config.store_urls import is_folder, is_hub_bucket
from outlast.core.store.client import s3_transfer
from outlast.core.store.client.command_waits import await_store
from outlast.core.store.client.driver_isolation import needs_helper
from outlast.core.store.client.retries import backoff, retry
from outlast.errors import StorageError, UserError
from outlast.utils.background import run_cancellable
from outlast.utils.files.atomic_fs import unique_suffix
from outlast.utils.files.exclusive_creation import create_exclusive
from outlast.utils.files.own_writes import is_own_write, own_writes
from outlast.utils.messages.credentials import excerpt

STALLED_S = 600.0
"""Seconds without progress after which a remote file operation fails. Most drivers time out sooner."""

CHUNK_BYTES = 8 << 20
"""Size in bytes of the parts of a file on S3. s3fs reports progress every ten, so 1.2 Mbit/s is enough."""

MIN_BYTES_PER_S = 1e6
"""The rate below which an upload counts as stalled, if its driver reports no progress."""

COPY_POLL_S = 1.0

S3_MAX_PARTS = 10_000

CONFLICT_WAITS_S = tuple(backoff(patience_s=2.6, first_s=0.1))
"""Seconds to wait before each retry of a conditional write, when another interferes (HTTP 409, or 429 on R2)."""

# The driver for directories runs in the script's process, whose own log would get a line for each file of the store.
logging.getLogger("fsspec.local").addFilter(lambda _: not is_own_write())


class _Progress:
    """A watchdog that detects a stalled remote file operation, and cancels the operation if it later resumes."""

    def __init__(self, is_cancelled: Callable[[], bool]) -> None:
        self._moved_at = time.monotonic()
        self._is_cancelled = is_cancelled
        self._is_paused = False
        self._error: TimeoutError | None = None
        self.extra_s = 0.0
        """Seconds that the current file may take in addition to `STALLED_S`."""

    def check(self) -> TimeoutError | None:
        """Return a `TimeoutError` if the file operation has made no progress for `STALLED_S` seconds, else None."""
        limit_s = STALLED_S + self.extra_s
        if not self._is_paused and time.monotonic() >= self._moved_at + limit_s:
            self._error = TimeoutError(f"transfer stalled: no progress for {limit_s:.0f} s")
        return self._error

    def callback(self) -> Any:
        """Return an fsspec callback that records progress."""
        from fsspec.callbacks import Callback

        return Callback(hooks={"moved": self._record})

    def _record(self, *_: Any, **__: Any) -> None:
        if self._error or self._is_cancelled():  # otherwise an abandoned transfer competes with its retry for the link
            raise CancelledError
        self.note_progress()

    def note_progress(self) -> None:
        """Restart the time limit."""
        self._moved_at = time.monotonic()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Context manager for a caller's work between two files, which has its own limits, such as a large copy."""
        self._is_paused = True
        try:
            yield
        finally:
            self.note_progress()
            self._is_paused = False


def _uses_driver[**P, T](method: Callable[Concatenate["RemoteFS", P], T]) -> Callable[Concatenate["RemoteFS", P], T]:
    """Decorator for a method of `RemoteFS`, which runs it in the helper if this process must not call the driver.

    The arguments and the result must be plain values, except for a keyword argument `on_done`.
    """

    @wraps(method)
    def call(remote: "RemoteFS", /, *args: P.args, **kwargs: P.kwargs) -> T:
        if not needs_helper(remote.address):
            return method(remote, *args, **kwargs)
        request = partial(_call_in_helper, remote, method.__name__, args, **kwargs)
        return await_store(remote.address, request, is_transfer="on_done" in kwargs)

    return call


def _call_in_helper(
    remote: "RemoteFS",
    method: str,
    args: tuple[Any, ...],
    on_done: Callable[[str], object] | None = None,
    **kwargs: Any,
) -> Any:
    from outlast.core.store.client.driver_client import Request, helper  # Windows has only commands
    from outlast.core.store.client.driver_settings import DriverSettings

    settings = DriverSettings.capture(remote.address)
    request = Request(remote.address, method, args, kwargs, bool(on_done), remote.is_cancelled(), settings)
    progress = _Progress(remote.is_cancelled)  # watches the helper, which watches the transfer

    def poll() -> bool:
        progress.note_progress()
        return remote.is_cancelled()

    def check() -> TimeoutError | None:
        error = progress.check()
        if error:
            helper.kill()
        return error

    @own_writes()
    def report_file(name: str) -> None:
        with progress.paused():
            if on_done:
                on_done(name)

    return run_cancellable(partial(helper.call, request, poll, report_file), check, remote.address)


class RemoteFS:
    """File operations under a root URL or directory, through fsspec. Paths are relative to that root.

    Methods raise the driver's own exceptions or, from the helper, their standard equivalents. `describe_error` formats
    either as one line.

    Args:
        address: An fsspec URL (`s3://bucket/mine`) or a directory.
        is_cancelled: Returns whether a running upload or download should fail, to free the link.
    """

    def __init__(self, address: str, is_cancelled: Callable[[], bool] = bool) -> None:
        self.address = address.rstrip("/")
        self.is_cancelled = is_cancelled

    @_uses_driver
    def files(self, directory: str | PurePath = "") -> dict[str, int]:
        """Return the size in bytes of every file below a directory, by path relative to the root.

        Raises:
            FileNotFoundError: The bucket doesn't exist.
        """

        def list_files(fs: Any, root: str, _: _Progress) -> dict[str, int]:
            found = fs.find(f"{root}/{directory}".rstrip("/"), detail=True)
            return {path.removeprefix(root).lstrip("/"): info["size"] for path, info in found.items()}

        return self._call(list_files)

    @_uses_driver
    def size(self, name: str | PurePath) -> int | None:
        """Return a file's size in bytes, or None if there is no such file."""
        with suppress(FileNotFoundError, NotADirectoryError):
            info = self._call(lambda fs, root, _: fs.info(f"{root}/{name}"))
            return info["size"] if info["type"] == "file" else None
        return None

    @_uses_driver
    def directories(self, directory: str = "") -> list[str]:
        """Return the directories directly in a directory, by path relative to the root.

        Raises:
            FileNotFoundError: The bucket doesn't exist or, with most drivers, the directory doesn't.
        """

        def list_directories(fs: Any, root: str, _: _Progress) -> list[str]:
            path = f"{root}/{directory}".rstrip("/")
            found = {info["name"].rstrip("/") for info in fs.ls(path, detail=True) if info["type"] == "directory"}
            return sorted(name.removeprefix(root).lstrip("/") for name in found - {path})

        return self._call(list_directories)

    @_uses_driver
    def check_bucket(self) -> None:
        """Raise `FileNotFoundError` if the bucket or the container doesn't exist."""

        def check(fs: Any, root: str, _: _Progress) -> None:
            container = root.partition("/")[0]
            if "abfs" in fs.protocol and not fs.exists(container):  # adlfs lists a missing one as empty
                raise FileNotFoundError(f"the container {container} doesn't exist")

        self.files("events")
        self._call(check)

    @_uses_driver
    def read_range(self, name: str, start: int, end: int) -> bytes:
        """Return a file's bytes from one offset up to another."""
        return self._call(lambda fs, root, _: fs.cat_file(f"{root}/{name}", start=start, end=end))

    @_uses_driver
    def read(self, name: str | PurePath, max_bytes: int | None = None) -> bytes:
        """Return the contents of a small file, truncated to `max_bytes` if that is given."""
        return self._call(lambda fs, root, _: _read(fs, f"{root}/{name}", max_bytes))

    def put(self, file: Path, name: str | PurePath) -> None:
        """Upload a local file."""
        self.put_files({str(name): file})

    def put_files(self, files: Mapping[str, Path], on_done: Callable[[str], object] = str) -> None:
        """Upload local files, given by their names in the store. On S3, they share one window of parallel requests.

        `on_done` is called with the name of each complete file, in order, in another thread. A failure ends the call.
        """
        self._transfer(dict(files), True, on_done=on_done)

    @_uses_driver
    def write(self, name: str | PurePath, data: bytes) -> None:
        """Create a small file. In a directory, a kill can leave it incomplete, so use `publish` to replace one."""
        self._call(lambda fs, root, _: fs.pipe_file(f"{root}/{name}", data))

    @_uses_driver
    def publish(self, name: str | PurePath, data: bytes) -> None:
        """Create or replace a file of a few megabytes, which readers see completely or not at all."""

        def publish(fs: Any, root: str, _: _Progress) -> None:
            path = f"{root}/{name}"
            if not _is_local(fs):
                fs.pipe_file(path, data)
                return
            staged = Path(path).with_name(f".{unique_suffix()}")
            fs.pipe_file(str(staged), data)
            try:
                staged.replace(path)
            except OSError:  # a mounted bucket that can't rename, and publishes a file when it is closed
                staged.unlink()
                fs.pipe_file(path, data)

        self._call(publish)

    @_uses_driver
    def publish_all(self, files: Mapping[str, bytes]) -> None:
        """Call `publish` for some files in order, or write them with one request if the store has a quota of those."""
        if len(files) > 1 and is_hub_bucket(self.address):
            self._call(lambda fs, root, _: fs.write_batch({f"{root}/{name}": data for name, data in files.items()}))
            return
        for name, data in files.items():
            self.publish(name, data)

    @_uses_driver
    def create(self, name: str | PurePath, data: bytes) -> bool:
        """Write a small file unless it exists.

        Of concurrent calls exactly one succeeds, in a directory and on S3, GCS and Azure. A store without conditional
        writes is checked before and after the write, which narrows the race but can't exclude it.

        Returns:
            False if the file exists. It may be the caller's own, if a reply was lost and the driver repeated the
            request: read the file to learn whose it is.
        """

        def create(fs: Any, root: str, _: _Progress) -> bool:
            path = f"{root}/{name}"
            return create_exclusive(Path(path), data) if _is_local(fs) else _create_object(fs, path, data)

        return self._call(create)

    @_uses_driver
    def has_conditional_writes(self) -> bool:
        """Return whether `create` is atomic across hosts, and a file that is replaced is read back as written."""

        def probe(fs: Any, root: str, _: _Progress) -> bool:
            from fsspec import AbstractFileSystem

            # fsspec's default, as in hf:// and sftp://, looks for the file and then writes it, which only a race shows.
            if not _is_local(fs) and getattr(fs.pipe_file, "__func__", None) is AbstractFileSystem.pipe_file:
                return False
            fs.pipe_file(path := f"{root}/probe-{unique_suffix()}", b"first")
            try:
                _replace_if_exclusive(fs, path, b"last")
                return _read(fs, path, 8) == b"last"
            finally:
                fs.rm_file(path)

        return self._call(probe)

    def get(self, name: str | PurePath, file: Path) -> None:
        """Download a file."""
        self.get_files({str(name): file})

    def get_files(self, files: Mapping[str, Path], on_done: Callable[[str], object] = str) -> None:
        """Download files to local paths, and create their directories. See `put_files`."""
        for file in files.values():
            file.parent.mkdir(parents=True, exist_ok=True)
        self._transfer(dict(files), False, on_done=on_done)

    def check_download(self, name: str) -> None:
        """Download a small file with the requests that a large one needs, and check that it arrives unchanged."""
        expected = self.read(name)
        with tempfile.TemporaryDirectory() as directory:
            file = Path(directory, "downloaded")
            self._transfer({name: file}, False, on_done=str, part_bytes=len(expected) // 2 + 1)
            if file.read_bytes() != expected:
                raise OSError(f"{name} has other contents when it is downloaded in parts")

    @_uses_driver
    def _transfer(
        self, files: dict[str, Path], is_upload: bool, *, on_done: Callable[[str], object], part_bytes: int = 0
    ) -> None:
        pending = dict(files)  # a second attempt skips what the first has completed

        def transfer(fs: Any, root: str, progress: _Progress) -> None:
            def pending_paths() -> dict[str, Path]:
                return {f"{root}/{name}": file for name, file in pending.items()}

            def mark_done(path: str) -> None:
                name = path.removeprefix(f"{root}/")
                del pending[name]
                with progress.paused():
                    on_done(name)

            callback = progress.callback()
            for path in s3_transfer.transfer(fs, pending_paths(), is_upload, callback, part_bytes or CHUNK_BYTES):
                mark_done(path)
            for path, file in pending_paths().items():
                _transfer_with_driver(fs, path, file, is_upload, progress)
                mark_done(path)

        self._call(transfer, is_transfer=True)

    @_uses_driver
    def copy(self, name: str | PurePath, to: str | PurePath) -> None:
        """Copy a file within the store, without downloading it."""

        def copy(fs: Any, root: str, progress: _Progress) -> None:
            source = f"{root}/{name}"
            destination = f"{root}/{to}"
            num_bytes = fs.size(source)
            progress.extra_s = num_bytes / MIN_BYTES_PER_S  # no driver reports a copy's progress
            fs.cp_file(source, destination)
            while fs.size(destination) < num_bytes:  # adlfs only starts the copy, which needs its source
                if error := progress.check():
                    raise error
                time.sleep(COPY_POLL_S)
                fs.invalidate_cache()

        self._call(copy, is_transfer=True)

    @_uses_driver
    def remove(self, name: str | PurePath) -> None:
        """Delete a file if it exists, and its directory if that becomes empty."""

        def remove(fs: Any, root: str, _: _Progress) -> None:
            try:
                fs.rm_file(f"{root}/{name}")
            except Exception as error:  # each driver has its own types
                if not _is_missing(error):
                    raise
            if _is_local(fs):
                with suppress(OSError):
                    Path(root, name).parent.rmdir()

        self._call(remove)

    def _open(self) -> tuple[Any, str]:
        import fsspec.core

        assert not needs_helper(self.address), "the method lacks `_uses_driver`"
        if is_folder(self.address):
            return fsspec.filesystem("file", auto_mkdir=True), str(Path(self.address).expanduser().absolute())
        if is_hub_bucket(self.address):
            from outlast.core.store.client.hub_bucket import HubBucket

            return HubBucket(), self.address.removeprefix("hf://")
        # s3fs reports an object as missing if a cached listing lacks it.
        options = {"use_listings_cache": False} if self.address.startswith("s3") else {}
        return fsspec.core.url_to_fs(self.address, **options)

    def _call[T](self, operation: Callable[[Any, str, _Progress], T], is_transfer: bool = False) -> T:
        """Run `operation(fs, root, progress)`. See `await_store` for the other argument."""
        request = partial(self._authorized, operation)
        return request() if is_folder(self.address) else await_store(self.address, request, is_transfer)

    def _authorized[T](self, operation: Callable[[Any, str, _Progress], T]) -> T:
        """Run an operation. If the credentials are rejected, reload them and run it once more."""
        try:
            return self._attempt(operation)
        except Exception as error:  # each driver has its own types
            if not _is_denied(error) and _http_status(error) != 400:  # S3 answers an expired token with 400
                raise
        return self._attempt(operation)

    def _attempt[T](self, operation: Callable[[Any, str, _Progress], T]) -> T:
        fs, root = self._open()
        progress = _Progress(self.is_cancelled)

        @own_writes()  # a store that the script has named may be a directory among its own
        def run() -> T:
            if s3_transfer.is_s3fs(fs):
                s3_transfer.configure_client(fs, fs.s3)
            # gcsfs and hf:// would read a file that another host has replaced with the size in an earlier listing.
            fs.invalidate_cache()
            return operation(fs, root, progress)

        try:
            return run_cancellable(run, progress.check, self.address)
        except Exception as error:
            if not isinstance(error, FileNotFoundError):
                fs.clear_instance_cache()  # a cached client keeps the credentials that it was created with
            raise


def _read(fs: Any, path: str, max_bytes: int | None) -> bytes:
    try:
        return fs.cat_file(path, **({} if max_bytes is None else {"start": 0, "end": max_bytes}))
    except Exception as error:  # each driver has its own types
        if _http_status(error) == 416:  # no range of an empty object is satisfiable
            return b""
        raise


def _transfer_with_driver(fs: Any, path: str, file: Path, is_upload: bool, progress: _Progress) -> None:
    """Upload or download one file, in pieces small enough that a slow link shows progress."""
    from fsspec.implementations.local import LocalFileSystem

    num_bytes = file.stat().st_size if is_upload else 0
    driver = fs
    options = {}
    if _is_local(fs) and (not is_upload or num_bytes > CHUNK_BYTES):  # its own copy reports no progress
        driver = super(LocalFileSystem, fs)
    elif "s3" in fs.protocol:
        options["chunksize"] = max(CHUNK_BYTES, math.ceil(num_bytes / S3_MAX_PARTS))
    elif fs.protocol == "hf":  # it reports the writes to a temporary file, and uploads that when it is closed
        progress.extra_s = num_bytes / MIN_BYTES_PER_S
    if is_upload:
        driver.put_file(str(file), path, callback=progress.callback(), **options)
    else:
        driver.get_file(path, str(file), callback=progress.callback(), **options)


def _is_local(fs: Any) -> bool:
    from fsspec.implementations.local import LocalFileSystem

    return isinstance(fs, LocalFileSystem)


def _create_object(fs: Any, path: str, data: bytes) -> bool:
    """Create an object in a bucket unless it exists, and return whether it was created.

    The write is conditional. The object is also read before and after, because some servers ignore the condition.
    """

    def attempt() -> bool:
        fs.invalidate_cache()
        with suppress(FileNotFoundError):
            _read(fs, path, 1)  # without a range, s3fs begins with a HEAD request, whose errors name no cause
            return False
        try:
            fs.pipe_file(path, data, mode="create")
        except Exception as error:  # each driver has its own types
            if _exists_already(error):
                return False
            if _is_conflict(error) or not _lacks_conditional_writes(error):
                raise
            fs.pipe_file(path, data)
        return True

    def give_up_unless_conflict(error: Exception, delay_s: float) -> None:
        if not _is_conflict(error):
            raise error

    return retry(attempt, CONFLICT_WAITS_S, give_up_unless_conflict) and _read(fs, path, len(data) + 1) == data


def _is_conflict(error: Exception) -> bool:
    return _http_status(error) in (409, 429)


def _replace_if_exclusive(fs: Any, path: str, data: bytes) -> None:
    """Replace a file, but only if the store has first rejected an attempt to create it again."""
    if _is_local(fs):
        fs.pipe_file(staged := f"{path}.staged", data)
        with suppress(OSError):  # mounted buckets have no hard links, and each host caches which files exist
            try:
                os.link(staged, f"{path}.link")  # the kernel alone rejects a link to a name that it knows
                os.link(staged, path)
            except FileExistsError:
                Path(f"{path}.link").replace(path)
        for leftover in (staged, f"{path}.link"):
            Path(leftover).unlink(missing_ok=True)
        return
    try:
        fs.pipe_file(path, b"second", mode="create")
    except Exception as error:  # each driver has its own types
        if _exists_already(error):
            fs.pipe_file(path, data)
        elif not _lacks_conditional_writes(error):
            raise


def _exists_already(error: Exception) -> bool:
    return isinstance(error, FileExistsError) or _http_status(error) == 412


def _lacks_conditional_writes(error: Exception) -> bool:
    """Return whether an error means that the server or the fsspec driver doesn't support create-if-absent writes."""
    return (
        _http_status(error) == 501
        or getattr(error, "errno", None) == errno.EINVAL  # s3fs: InvalidArgument, InvalidRequest
        or isinstance(error, TypeError | NotImplementedError)
        or type(error).__name__ == "ParamValidationError"  # botocore
    )


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and the errors that it was raised from."""
    while error is not None:
        yield error
        error = error.__cause__


def _http_status(error: Exception) -> int | None:
    """Return the status of the HTTP response behind a driver's error, if there was one."""
    for cause in _causes(error):
        if isinstance(response := getattr(cause, "response", None), dict):  # botocore
            return response.get("ResponseMetadata", {}).get("HTTPStatusCode")
        if isinstance(status := getattr(response, "status_code", None), int):  # huggingface_hub
            return status
        for attribute in ("status_code", "status", "code"):  # Azure, aiohttp, gcsfs
            if isinstance(status := getattr(cause, attribute, None), int):
                return status
    return None


def is_permanent(error: Exception) -> bool:
    """Return whether a storage error is permanent: a missing fsspec driver, denied access or a missing bucket.

    A failure to obtain credentials is not permanent: token and instance metadata services have outages too.
    """
    return (
        isinstance(error, ImportError)
        or _is_missing(error)
        or _is_denied(error)
        or str(error).startswith(_PERMANENT_MESSAGES)
    )


def _is_missing(error: Exception) -> bool:
    return isinstance(error, FileNotFoundError) or _http_status(error) == 404


def _is_denied(error: Exception) -> bool:
    return isinstance(error, PermissionError) or rejects_credentials(error)


def rejects_credentials(error: Exception) -> bool:
    """Return whether an error is a server's answer to credentials that are expired, wrong or insufficient."""
    response = getattr(error.__cause__ or error, "response", None)
    return (
        _http_status(error) in (401, 403)
        or (isinstance(response, dict) and response.get("Error", {}).get("Code") in _TOKEN_ERRORS)
        or str(error).startswith("Forbidden: ")  # gcsfs raises a plain OSError for HTTP 403
    )


_TOKEN_ERRORS = ("ExpiredToken", "InvalidToken", "TokenRefreshRequired")  # S3 sends these with HTTP 400
_PERMANENT_MESSAGES = (
    "Bucket is requester pays",  # gcsfs
    "unable to connect to account for Must provide",  # adlfs, when no account is named
)


def without_driver_types(error: BaseException) -> Exception:
    """Return a standard exception that this module's functions treat like a driver's, and that needs no import."""
    if isinstance(error, CancelledError):
        return CancelledError()
    bases = (cls for cls in type(error).__mro__ if cls.__module__ == "builtins")
    kind = next((cls for cls in bases if issubclass(cls, OSError | ImportError) or cls is ValueError), RuntimeError)
    if isinstance(error, OSError) and type(error) is kind and error.strerror:
        plain: Any = kind(error.errno, str(error.strerror), error.filename)
    else:
        plain = kind(str(error) or type(error).__name__)
    if isinstance(error, Exception):
        plain.status_code = 401 if rejects_credentials(error) else _http_status(error)
    return plain


def describe_error(error: Exception) -> str:
    """Return an error as one line, without URL query strings, which may contain signatures."""
    if isinstance(error, UserError):
        return str(error)
    text = excerpt(re.sub(r'\?[^\s"]+', "", str(error)), 300) or type(error).__name__
    return f"the credentials have expired or lack permission ({text})" if rejects_credentials(error) else text


@contextmanager
def explain_read_errors(address: str) -> Iterator[None]:
    """Context manager for reading a store, which turns a driver's error into a `StorageError`."""
    try:
        yield
    except UserError:
        raise
    except Exception as e:  # each driver has its own types
        raise StorageError(
            f"{address} can't be read: {describe_error(e)}; check the URL, credentials and network"
        ) from None
