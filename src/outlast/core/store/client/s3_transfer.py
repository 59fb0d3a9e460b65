"""Transfers of files to and from S3 through s3transfer, the library behind `aws s3 cp`.

It keeps one window of requests over the parts of all files, streams each part, and retries only a part that fails.
Its client has the settings of an s3fs instance, but not its connections, so small requests never wait for a transfer.
"""

import functools
import mimetypes
import os
import random
import socket
from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from outlast.utils.background import DaemonThreadPool

CONNECTIONS = 16

SILENCE_S = 10.0
"""Seconds without traffic after which a connection is replaced."""

COMPLETION_S = 300.0
"""Seconds for which a server may be silent while it joins the parts of an upload."""

THROTTLED_ATTEMPTS = 6
"""Attempts at a request that the server answers with HTTP 429."""


def is_s3fs(fs: Any) -> bool:
    """Return whether an fsspec driver is s3fs itself, without importing it. A subclass may connect differently."""
    return type(fs).__module__ == "s3fs.core"


def configure_client(fs: Any, client: Any) -> None:
    """Adapt a botocore client to S3-compatible servers, except in the settings that the user has chosen.

    Many servers other than Amazon's reject optional checksums, or send the whole object's with each range of it.
    """
    chosen = fs.config_kwargs | fs.session.get_scoped_config()
    if ".amazonaws.com" not in client.meta.endpoint_url:
        for key in ("request_checksum_calculation", "response_checksum_validation"):
            if key not in chosen and f"AWS_{key.upper()}" not in os.environ:
                setattr(client.meta.config, key, "when_required")
    client.meta.events.register("before-call.s3.CompleteMultipartUpload", _extend_timeout, unique_id=__name__)
    client.meta.events.register_last("needs-retry.s3", _delay_if_throttled, unique_id=f"{__name__}.throttled")


def _delay_if_throttled(response: Any, attempts: int, **_: Any) -> float | None:
    """Return the seconds after which botocore should repeat a request that got HTTP 429, or None.

    R2 answers a second write to an object within a second that way. botocore's standard mode repeats a request only
    for the error codes with which Amazon throttles.
    """
    if response is None or response[0].status_code != 429 or attempts >= THROTTLED_ATTEMPTS:
        return None
    return 1.0 + random.uniform(0.0, attempts / 2)


def _extend_timeout(context: dict[str, Any], **_: Any) -> None:
    """Raise the timeout of one request, so that all others keep their short one. botocore ignores it before 1.43.72."""
    context["read_timeout"] = max(COMPLETION_S, context["client_config"].read_timeout or 0)


def transfer(fs: Any, files: Mapping[str, Path], is_upload: bool, callback: Any, part_bytes: int) -> Iterator[str]:
    """Upload or download files, given by their paths in `fs`, and yield each path once its file is complete.

    This leaves files to the driver if s3transfer isn't installed, or doesn't suit the store or the link. Any other
    failure cancels the rest, and is raised as s3fs would raise it. `callback` is fsspec's, for progress.
    """
    if not is_s3fs(fs) or "session" in fs.storage_options or not find_spec("s3transfer"):
        return
    from botocore.exceptions import ClientError, HTTPClientError
    from s3fs.errors import translate_boto_error
    from s3transfer.manager import TransferConfig, TransferManager

    config = TransferConfig(
        multipart_threshold=part_bytes,
        multipart_chunksize=part_bytes,
        max_request_concurrency=CONNECTIONS,
        max_submission_concurrency=CONNECTIONS,
    )
    executor: Any = functools.partial(DaemonThreadPool, "s3 transfer")  # the default one would delay an exit
    subscriber = SimpleNamespace(on_progress=lambda bytes_transferred, **_: callback.relative_update(bytes_transferred))
    allowed = TransferManager.ALLOWED_UPLOAD_ARGS if is_upload else TransferManager.ALLOWED_DOWNLOAD_ARGS
    args = {key: value for key, value in (fs.s3_additional_kwargs | fs.req_kw).items() if key in allowed}

    def start(path: str, file: Path) -> Any:
        bucket, key, _ = fs.split_path(path)
        if not is_upload:
            return manager.download(bucket, key, str(file), args, [subscriber])
        content_type = mimetypes.guess_type(file)[0] or "binary/octet-stream"
        return manager.upload(str(file), bucket, key, {"ContentType": content_type} | args, [subscriber])

    try:
        with TransferManager(_client(fs, fs.s3), config, executor_cls=executor) as manager:
            for path, future in [(path, start(path, file)) for path, file in files.items()]:
                future.result()
                yield path
    except ClientError as e:
        lacks_if_match = e.response.get("ResponseMetadata", {}).get("HTTPStatusCode") == 501
        # This answers a repeated completion. The object may be the new or an earlier one, so it is uploaded again.
        is_upload_gone = e.response.get("Error", {}).get("Code") == "NoSuchUpload"
        if not (lacks_if_match or is_upload_gone):
            raise translate_boto_error(e) from e
    except Exception as e:
        # A part has failed repeatedly, perhaps from congestion, or its ETag has changed. s3fs is more lenient.
        if not isinstance(e, HTTPClientError) and type(e).__module__ != "s3transfer.exceptions":
            raise


@functools.lru_cache(1)
def _client(fs: Any, _driver_client: Any) -> Any:
    """Return a client with the driver's settings. It is replaced with the driver's own, as after an error."""
    import botocore.session
    from botocore.config import Config

    options: dict[str, Any] = {"read_timeout": SILENCE_S}
    options |= {key: value for key, value in fs.config_kwargs.items() if key in Config.OPTION_DEFAULTS}
    options["max_pool_connections"] = 2 * CONNECTIONS  # for parts, and for the requests that precede a download
    if fs.anon:
        options["signature_version"] = botocore.UNSIGNED
    settings = {"aws_access_key_id": fs.key, "aws_secret_access_key": fs.secret, "aws_session_token": fs.token}
    settings |= {"endpoint_url": fs.endpoint_url, "use_ssl": fs.use_ssl, **fs.client_kwargs}
    client = botocore.session.Session(**fs.kwargs).create_client("s3", config=Config(**options), **settings)
    configure_client(fs, client)
    # Only the kernel can tell a stalled upload from a slow one, and botocore has no setting for a socket's options.
    with suppress(AttributeError):  # then botocore's limit of a minute applies, as on other systems than Linux
        option = socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, round(1000 * SILENCE_S)
        client._endpoint.http_session._socket_options.append(option)
    return client
