"""The settings that a run's first site leaves in the bucket, so that other sites need no config. Imports no torch.

    BUCKET/settings    signed JSON: the kind of program, the run directory that wrote it, and `section.key` -> value

Only settings on a fixed list are written or read. None of them names a class, a module or a command.
"""

import dataclasses
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from outlast.config import Settings, is_folder, job_token
from outlast.config.settings import leaf_fields, leaf_values
from outlast.core.store.client.remote_fs import RemoteFS, describe_error, is_permanent
from outlast.core.store.client.retries import backoff, retry
from outlast.core.store.signed_json import SignatureError, sign, verify
from outlast.errors import ConfigError, StorageError, UserError
from outlast.utils.files import bounded_json
from outlast.utils.messages.log import logger

NAME = "settings"
SCRIPT = "script"
"""The `program` of a run that trains with a user's script or module."""
OUTAGE_S = 600.0
"""How long a starting site waits for an unavailable bucket."""

_SHARED_KEYS = (
    *(f"checkpoint.{key}" for key in ("enable", "interval", "keep_latest_k", "keep_every", "keep_best", "store")),
    *("checkpoint.max_unsaved_steps", "fault_tolerance.min_replica_size"),
    *("fault_tolerance.process_group_timeout_ms", "fault_tolerance.join_timeout_ms"),
)
_ALWAYS_SHARED = ("fault_tolerance.group_size", "fault_tolerance.detection")
"""The settings that have another default at launch."""


@dataclass(frozen=True)
class SharedSettings:
    """What a bucket says about its run.

    Attributes:
        program: `SCRIPT`, or `job.trainer`. It is only compared with what a site runs, and never loaded.
        origin: The host and run directory that wrote the settings.
        values: The settings that differ from their defaults.
    """

    program: str
    origin: str
    values: Mapping[str, Any]


def shared_defaults(defaults: Settings, extra: tuple[str, ...] = ()) -> dict[str, Any]:
    """Return the settings that belong to the run, each with the value that needs no sharing.

    The others describe one site, or name code. `extra` adds the settings whose names start with one of its items.
    """
    return {
        key: value
        for key, f, value in leaf_fields(defaults)
        if (f.metadata.get("trajectory") or key in _SHARED_KEYS or key.startswith(extra)) and not key.startswith("job.")
    } | dict.fromkeys(_ALWAYS_SHARED)


def settings_to_share(config: Settings, defaults: Mapping[str, Any], program: str, origin: str) -> SharedSettings:
    """Return the part of a site's settings that applies to all sites, given the result of `shared_defaults`."""
    values = {
        key: list(value) if isinstance(value, tuple) else value
        for key, value in leaf_values(config.for_storage())
        if value not in (None, defaults.get(key, value))
    }
    store = config.checkpoint.store
    if store == config.fault_tolerance.bucket or is_folder(store):  # a site may mount these elsewhere
        values.pop("checkpoint.store", None)
    return SharedSettings(program, origin, values)


def read_settings(bucket: str) -> SharedSettings | None:
    """Return the settings in a bucket, or None if no run has begun there.

    Raises:
        ConfigError: They belong to a run with another token, or the bucket can't be used.
        StorageError: The bucket stays unavailable.
    """

    def read() -> bytes | None:
        try:
            return RemoteFS(bucket).read(NAME, bounded_json.MAX_BYTES)
        except FileNotFoundError:
            return None

    if (data := _retrying(bucket, read)) is None:
        return None
    try:
        found = verify(job_token(), NAME, data)
    except SignatureError as e:
        raise ConfigError(
            f"rejected {bucket}/{NAME}: {e}; set the token of the run in that bucket, or use another --bucket"
        ) from None
    return SharedSettings(found["program"], found["origin"], found["values"])


def write_settings(bucket: str, settings: SharedSettings, should_replace: Callable[[SharedSettings], bool]) -> None:
    """Store a run's settings in a bucket, unless it has some already and `should_replace` returns false for them.

    Raises:
        UserError: See `read_settings`.
    """
    remote = RemoteFS(bucket)
    data = sign(job_token(), NAME, dataclasses.asdict(settings))
    if _retrying(bucket, lambda: remote.create(NAME, data)):
        return
    if (stored := read_settings(bucket)) and stored != settings and should_replace(stored):
        _retrying(bucket, lambda: remote.publish(NAME, data))


def _retrying[T](bucket: str, request: Callable[[], T]) -> T:
    def on_failure(error: Exception, delay_s: float) -> None:
        if is_permanent(error) or isinstance(error, NotADirectoryError | FileExistsError):
            raise ConfigError(
                f"the bucket {bucket} can't be used: {describe_error(error)}; expected an existing bucket, and "
                "credentials that may read, write, list and delete"
            ) from None
        logger.info(f"outlast launch: waiting for the bucket {bucket}: {describe_error(error)}")

    try:
        return retry(request, backoff(OUTAGE_S), on_failure)
    except UserError:
        raise
    except Exception as e:  # each driver has its own types
        raise StorageError(
            f"the bucket {bucket} has been unavailable for {OUTAGE_S:g} s: {describe_error(e)}; check the URL, "
            "credentials and network"
        ) from None
