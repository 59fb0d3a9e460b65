"""JSON values that are authenticated with the job's token, for storage in a bucket. Nothing is encrypted."""

import hashlib
import hmac
import json
from typing import Any

from outlast.core.network.keys import JobKey


class SignatureError(ValueError):
    """A value wasn't signed under its name with this token."""


def sign(token: str, name: str, value: Any) -> bytes:
    """Return the object for a value: the HMAC of its name and JSON, a newline, and its JSON."""
    body = json.dumps(value, separators=(",", ":")).encode()
    return _hmac(_key(token), name, body) + b"\n" + body


def verify(token: str, name: str, data: bytes) -> Any:
    """Return the value that `sign` has encoded.

    Raises:
        SignatureError: It wasn't signed under this name with this token.
    """
    signature, _, body = data.partition(b"\n")
    keys = _key(token), token.encode()  # releases up to 0.5.0 have signed with the token itself
    if not any(hmac.compare_digest(signature, _hmac(key, name, body)) for key in keys):
        raise SignatureError("it was altered, or written with another OUTLAST_TOKEN")
    return json.loads(body)


def _key(token: str) -> bytes:
    """Return a key that is slow to derive, so that a reader of the bucket can't test guesses of the token quickly."""
    return JobKey.from_token(token).derive("bucket")


def _hmac(key: bytes, name: str, body: bytes) -> bytes:
    return hmac.new(key, b"bucket\n%b\n%b" % (name.encode(), body), hashlib.sha256).hexdigest().encode()
