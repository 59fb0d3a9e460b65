"""JSON values that are authenticated with the job's token, for storage in a bucket. Nothing is encrypted."""

import hashlib
import hmac
import json
from typing import Any


class SignatureError(ValueError):
    """A value wasn't signed under its name with this token."""


def sign(token: str, name: str, value: Any) -> bytes:
    """Return the object for a value: the HMAC of its name and JSON, a newline, and its JSON."""
    body = json.dumps(value, separators=(",", ":")).encode()
    return _hmac(token, name, body) + b"\n" + body


def verify(token: str, name: str, data: bytes) -> Any:
    """Return the value that `sign` has encoded.

    Raises:
        SignatureError: It wasn't signed under this name with this token.
    """
    signature, _, body = data.partition(b"\n")
    if not hmac.compare_digest(signature, _hmac(token, name, body)):
        raise SignatureError("it was altered, or written with another OUTLAST_TOKEN")
    return json.loads(body)


def _hmac(token: str, name: str, body: bytes) -> bytes:
    return hmac.new(token.encode(), b"bucket\n%b\n%b" % (name.encode(), body), hashlib.sha256).hexdigest().encode()
