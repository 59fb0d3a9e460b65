"""The driver for buckets on the Hugging Face Hub, adapted to the Hub's quota of API requests.

huggingface_hub's own driver asks whether the bucket exists after each invalidation of its cache, lists a file's
directory before each read, and draws two progress bars for each write. Downloads don't count towards that quota.
"""

import functools
import tempfile
import threading
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

import huggingface_hub.utils
from huggingface_hub import HfFileSystem
from huggingface_hub.errors import HfHubHTTPError

_existing_buckets = set[tuple[str, str]]()
"""The endpoint and the id of each bucket that this process has found."""
_thread = threading.local()


class HubBucket(HfFileSystem):
    """The operations that `RemoteFS` uses, all of whose reads and writes name files rather than directories."""

    cachable = False  # an instance's listings aren't thread-safe

    def _bucket_exists(self, bucket_id: str) -> tuple[bool, Exception | None]:
        if (self.endpoint, bucket_id) in _existing_buckets:
            return True, None
        exists, error = super()._bucket_exists(bucket_id)
        if exists:
            _existing_buckets.add((self.endpoint, bucket_id))
        return exists, error

    def isdir(self, path: str) -> bool:
        """Return False without a listing. The driver asks this before each transfer."""
        return False

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **kwargs: Any) -> bytes:
        """Return a range of a small file, without a request for its size."""
        try:
            with self.open(path, "rb", block_size=0) as file:
                data: Any = file.read(-1 if end is None else end)
        except HfHubHTTPError as error:
            if error.response.status_code == 404:
                raise FileNotFoundError(path) from None
            raise
        return data[start:]

    def find(self, path: str, *args: Any, **kwargs: Any) -> Any:
        """Return the size of each file below a directory, by its path. A missing directory costs no second request."""
        location: Any = self.resolve_path(path)
        entries: Any = self._api.list_bucket_tree(location.bucket_id, location.path, recursive=True)
        files = {f"{location.root}/{entry.path}": entry.size for entry in entries if entry.type == "file"}
        return {name: {"size": size} for name, size in files.items() if name.startswith(f"{location.unresolve()}/")}

    def write_batch(self, files: Mapping[str, bytes]) -> None:
        """Write files of one bucket, given by their paths, with the two requests that a single one takes."""
        locations: list[Any] = [self.resolve_path(path) for path in files]
        with ExitStack() as stack, _without_progress_bars():
            additions = list[Any]()
            for location, data in zip(locations, files.values(), strict=True):
                file = stack.enter_context(tempfile.NamedTemporaryFile(prefix="hffs-"))  # as the driver does
                file.write(data)
                file.flush()
                additions.append((file.name, location.path))
            self._api.batch_bucket_files(locations[0].bucket_id, add=additions)

    def open(self, path: str, mode: str = "rb", *args: Any, **kwargs: Any) -> Any:
        """Open a file. If it is written, the upload on closing it draws no progress bar."""
        file: Any = super().open(path, mode, *args, **kwargs)
        if "r" not in mode:
            file._upload_chunk = _without_progress_bars()(file._upload_chunk)
        return file


@contextmanager
def _without_progress_bars() -> Iterator[None]:
    """Context manager that disables the library's bars in this thread only, so that downloads keep theirs."""
    _consult_thread()
    _thread.is_quiet = True
    try:
        yield
    finally:
        _thread.is_quiet = False


@functools.cache
def _consult_thread() -> None:
    are_disabled = huggingface_hub.utils.are_progress_bars_disabled

    def are_disabled_here(name: str | None = None) -> bool:
        return getattr(_thread, "is_quiet", False) or are_disabled(name)

    huggingface_hub.utils.are_progress_bars_disabled = are_disabled_here
