"""Corpora in object storage: uploaded by `outlast prepare`, and downloaded once per host into a local cache."""

import hashlib
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from outlast.config import is_folder
from outlast.core.store.client.remote_fs import RemoteFS, describe_error
from outlast.core.store.local_cache import cache_dir
from outlast.errors import DataError, StorageError
from outlast.trainer.corpus import token_store
from outlast.trainer.corpus.token_store import Manifest
from outlast.trainer.corpus.token_writer import log_note
from outlast.utils.files import bounded_json
from outlast.utils.files.atomic_fs import staging_dir


def local_corpus_dir(path: str) -> Path:
    """Return the local directory of a corpus, downloading a remote corpus if it isn't cached.

    Args:
        path: A directory, or a URL such as `s3://bucket/corpus`.

    Raises:
        DataError: There is no corpus at the URL.
        StorageError: The remote corpus is unreachable and isn't cached.
    """
    if is_folder(path):
        return Path(path).expanduser().absolute()
    remote = RemoteFS(path)
    corpora_dir = cache_dir().absolute() / "corpora"
    name = hashlib.sha256(remote.address.encode()).hexdigest()[:12]
    try:
        manifest = _read_manifest(remote)
    except FileNotFoundError:
        raise DataError(f"corpus {path}: not found; create it with `outlast prepare --out {path} SOURCES`") from None
    except Exception as e:  # Each storage driver has different exception types.
        if cached := sorted(corpora_dir.glob(f"{name}-*"), key=lambda corpus_dir: corpus_dir.stat().st_mtime):
            return cached[-1]  # A restarting group must not depend on the bucket.
        raise StorageError(
            f"corpus {path} can't be read: {describe_error(e)}; check the URL, credentials and network"
        ) from None
    corpus_dir = corpora_dir / f"{name}-{hashlib.sha256(manifest).hexdigest()[:12]}"
    if not corpus_dir.exists():
        _fetch(remote, corpus_dir)
    return corpus_dir


def _read_manifest(remote: RemoteFS) -> bytes:
    """Return a remote corpus's manifest, truncated if it is too large to be valid."""
    return remote.read(token_store.MANIFEST, bounded_json.MAX_BYTES + 1)


def _verify(staging: Path, address: str) -> None:
    """Verify every block of a downloaded corpus. The `DataError` names its URL instead of the temporary directory."""
    try:
        manifest = token_store.read_manifest(staging)
        token_store.open_tokens(staging, manifest, len(manifest.blocks))
    except DataError as e:
        problem = str(e).removeprefix(f"corpus {staging}: ").replace(str(staging), address)
        raise DataError(f"corpus {address} is incomplete or corrupt: {problem}") from None


def _fetch(remote: RemoteFS, corpus_dir: Path) -> None:
    import fcntl  # Imported here because commands that run on Windows import this module.

    try:
        corpus_dir.parent.mkdir(parents=True, exist_ok=True)
        with (corpus_dir.parent / ".lock").open("w") as lock:
            with suppress(OSError):  # Without file locking, every process downloads the corpus.
                fcntl.flock(lock, fcntl.LOCK_EX)
            if corpus_dir.exists():
                return
            log_note(f"downloading corpus {remote.address} to {corpus_dir} (first use only)")
            with staging_dir(corpus_dir) as staging:
                for name in remote.files():
                    if "/" not in name:
                        remote.get(name, staging / name)
                _verify(staging, remote.address)
                token_store.install(staging, corpus_dir)
    except DataError:
        raise
    except Exception as e:  # Each storage driver has different exception types.
        raise StorageError(
            f"corpus {remote.address} can't be downloaded to {corpus_dir}: {describe_error(e)}; check the network and "
            "the free disk space"
        ) from None


def prepare_remote(address: str, make: Callable[[Path], Manifest]) -> Manifest:
    """Prepare a corpus locally and upload it to object storage, manifest last.

    Args:
        address: The destination URL. It must be unused or hold the same corpus.
        make: Prepares the corpus in the given directory.

    Raises:
        DataError: A different corpus exists at the URL.
        StorageError: The upload failed.
    """
    remote = RemoteFS(address)
    try:
        remote.files()  # Fail early if the store is unreachable.
        with tempfile.TemporaryDirectory(prefix="outlast-") as scratch:
            directory = Path(scratch) / "corpus"
            manifest = make(directory)
            if token_store.MANIFEST in remote.files():
                if _read_manifest(remote) == (directory / token_store.MANIFEST).read_bytes():
                    return manifest
                raise DataError(f"corpus {address}: a different corpus already exists; remove it or choose another URL")
            for file in sorted(directory.iterdir(), key=lambda file: file.name == token_store.MANIFEST):
                remote.put(file, file.name)
    except (DataError, StorageError):
        raise
    except Exception as e:  # Each storage driver has different exception types.
        raise StorageError(
            f"corpus {address} can't be written: {describe_error(e)}; check the URL, credentials and network"
        ) from None
    return manifest
