"""Delivers alerts to webhooks, apprise services and commands, with timeouts and retries."""

import json
import logging
import shlex
import subprocess
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from urllib.error import HTTPError, URLError
from urllib.parse import urlsplit
from urllib.request import HTTPRedirectHandler, Request, build_opener

from outlast.config import is_address
from outlast.tools.alerts.payloads import apprise_text, webhook_request

TIMEOUT_S = 10.0
"""The timeout of one webhook request or command."""
RETRY_DELAYS_S = (5.0, 30.0, 120.0, 600.0, 1800.0)
"""The delays between retries. They are long because the outage that stalls a run may also block its alerts."""


def redact_destination(to: str) -> str:
    """Return a printable form of an alert's destination URL or command, without parts that may contain a secret."""
    if not is_address(to):
        return shlex.split(to)[0]
    parts = urlsplit(to)
    return f"{parts.scheme}://{parts.hostname}/…" if parts.scheme in ("http", "https") else f"{parts.scheme}://…"


def send(to: str, message: Mapping[str, Any]) -> str:
    """Send an alert to one destination.

    Args:
        to: A webhook (http:// or https://), an apprise URL (any other scheme), or a command.
        message: The alert as JSON data. Its `text` field is the human-readable part.

    Returns:
        The reason for the failure, or "" on success.
    """
    try:
        if not is_address(to):
            return _run_command(to, message)
        if not to.startswith(("http://", "https://")):
            return _notify(to, message)
        return _post(to, message)
    except HTTPError as e:
        if 300 <= e.code < 400:
            return (
                f"the webhook answered with an HTTP redirect ({e.code}), which is not followed: put the final URL in "
                "alerts.to"
            )
        return f"HTTP status {e.code}"
    except URLError as e:
        return f"{getattr(e.reason, 'strerror', None) or type(e.reason).__name__}"
    except subprocess.TimeoutExpired:
        return f"timed out after {TIMEOUT_S:g} s"
    except Exception as e:  # the exception's message may contain the secret URL
        return getattr(e, "strerror", None) or type(e).__name__


class _RejectRedirects(HTTPRedirectHandler):
    """Makes HTTP redirects errors. urllib would follow one with a GET that drops the alert, and report success."""

    def redirect_request(self, *args: Any, **kwargs: Any) -> None:
        return None


def _post(to: str, message: Mapping[str, Any]) -> str:
    url, payload = webhook_request(to, message)
    request = Request(url, json.dumps(payload).encode(), {"Content-Type": "application/json", "User-Agent": "outlast"})
    with build_opener(_RejectRedirects).open(request, timeout=TIMEOUT_S):
        return ""


def _run_command(command: str, message: Mapping[str, Any]) -> str:
    argv = [*shlex.split(command), message["text"]]
    result = subprocess.run(argv, input=json.dumps(message).encode(), stdout=subprocess.DEVNULL, timeout=TIMEOUT_S)
    return f"exit code {result.returncode}" if result.returncode else ""


def _notify(to: str, message: Mapping[str, Any]) -> str:
    import apprise

    logging.getLogger("apprise").disabled = True  # its log lines contain the secret URLs
    asset = apprise.AppriseAsset()
    asset.http_redirects = False
    service = apprise.Apprise(asset=asset)
    if not service.add(to):
        return "apprise doesn't support this URL; correct it in alerts.to"
    if not service.notify(body=apprise_text(to, message["text"]), body_format=apprise.NotifyFormat.TEXT):
        return "apprise reported a failure; check the URL and its credentials in alerts.to"
    return ""


@dataclass
class _Delivery:
    """One pending alert for one destination."""

    to: str
    message: Mapping[str, Any]
    due_at: float = 0.0
    num_tries: int = 0

    @property
    def queue(self) -> tuple[str, str | None]:
        return self.to, self.message.get("cause")


class Outbox:
    """A queue of alerts to be sent or retried.

    Alerts with the same cause reach a destination in order, so a retried all-clear never follows a newer alert.

    Args:
        to: The destinations of every alert.
    """

    def __init__(self, to: Sequence[str]) -> None:
        self._to = to
        self._waiting: list[_Delivery] = []

    def put(self, message: Mapping[str, Any]) -> None:
        """Queue an alert for every destination, to be sent by the next `flush`."""
        for earlier in self._waiting:
            if earlier.message.get("cause") == message.get("cause"):
                earlier.due_at = 0.0  # its backoff must not delay the new message
        self._waiting += [_Delivery(to, message) for to in self._to]

    def flush(self, last: bool = False) -> list[str]:
        """Send the queued alerts that are due (all of them if `last` is set), and return a message per failure."""
        failures: list[str] = []
        due, self._waiting = self._waiting, []
        for delivery in due:
            blocked = any(earlier.queue == delivery.queue for earlier in self._waiting)
            if not last and (blocked or time.monotonic() < delivery.due_at):
                self._waiting.append(delivery)
            elif reason := send(delivery.to, delivery.message):
                if delivery.num_tries == 0 or last:
                    failures.append(f"failed to send an alert to {redact_destination(delivery.to)}: {reason}")
                if delivery.num_tries < len(RETRY_DELAYS_S):
                    delivery.due_at = time.monotonic() + RETRY_DELAYS_S[delivery.num_tries]
                    delivery.num_tries += 1
                    self._waiting.append(delivery)
        return failures
