"""Polls for a cloud provider's notice that this host is about to be preempted. AWS and Azure send no signal.

Requests use `http.client`, which ignores proxy variables and follows no redirect, as metadata services require.
"""

import contextlib
import http.client
import threading
import time
from collections.abc import Callable, Mapping
from email.utils import parsedate_to_datetime
from typing import Any
from urllib.parse import urlsplit

from outlast.errors import ConfigError
from outlast.utils.files import bounded_json

INTERVAL_S = 1.0
"""Interval between requests. GCP and Azure give only 30 s of notice."""
TIMEOUT_S = 3.0
AZURE_FIRST_TIMEOUT_S = 130.0
"""The first request enables Azure's service, which may take two minutes."""
MAINTENANCE_LEAD_S = 120.0
"""How long before its start a reboot or redeployment counts as a notice. Azure announces some days in advance."""
FAILURES_BEFORE_WARNING = 3
_MAX_BYTES = 1 << 20
_LINK_LOCAL = "http://169.254.169.254"
_BASE_URLS = {"aws": _LINK_LOCAL, "azure": _LINK_LOCAL, "gcp": "http://metadata.google.internal"}


class NoticeSource:
    """The service that announces this host's preemption.

    Args:
        option: The value of `--preemption-notice`: a provider, `PROVIDER=BASE_URL`, or a URL.

    Raises:
        ConfigError: The value is none of these.
    """

    def __init__(self, option: str) -> None:
        provider, has_base, base = option.partition("=")
        url = (base if has_base else _BASE_URLS[provider]).rstrip("/") if provider in _BASE_URLS else option
        try:
            self._url = urlsplit(url)
            if self._url.scheme not in ("http", "https") or not self._url.hostname or self._url.port == 0:
                raise ValueError
        except ValueError:  # the value isn't quoted, because a URL may hold a secret
            raise ConfigError("--preemption-notice: expected aws, gcp, azure, or an http:// or https:// URL") from None
        self.ask = {"aws": self._ask_aws, "gcp": self._ask_gcp, "azure": self._ask_azure}.get(provider, self._ask_url)
        """Returns the notice, or "" if there is none."""
        self._timeout_s = AZURE_FIRST_TIMEOUT_S if provider == "azure" else TIMEOUT_S
        self._token = None

    def _ask_aws(self) -> str:
        token, self._token = self._token, None  # after any failure, such as its expiry, request another
        if token is None:
            token = ""
            with contextlib.suppress(OSError):  # the reply may not reach a container, where IMDSv1 can still work
                token = self._request("/latest/api/token", {"X-aws-ec2-metadata-token-ttl-seconds": "21600"}, "PUT")
        headers = {"X-aws-ec2-metadata-token": token} if token else {}
        text = self._request("/latest/meta-data/spot/instance-action", headers, may_be_absent=True)
        self._token = token
        return text and "{action} at {time}".format_map(bounded_json.loads(text))

    def _ask_gcp(self) -> str:
        text = self._request("/computeMetadata/v1/instance/preempted", {"Metadata-Flavor": "Google"})
        return "this instance is preempted" if text == "TRUE" else ""

    def _ask_azure(self) -> str:
        headers = {"Metadata": "true"}
        document = bounded_json.loads(self._request("/metadata/scheduledevents?api-version=2020-07-01", headers))
        if not (events := [event for event in document["Events"] if is_imminent(event, time.time())]):
            return ""
        # A VM also gets the events of the others in its availability set or scale set.
        name = self._request("/metadata/instance/compute/name?api-version=2021-02-01&format=text", headers)
        return next((f"{event['EventType']} of {name}" for event in events if name in event["Resources"]), "")

    def _ask_url(self) -> str:
        path = "" if self._url.path else "/"
        if self._url.query:
            path += f"?{self._url.query}"
        text = self._request(path, {}, may_be_absent=True)
        return "" if text.lower() == "false" else text[:200]

    def _request(self, path: str, headers: Mapping[str, str], method: str = "GET", may_be_absent: bool = False) -> str:
        """Return the text at a path below the URL, or "" for a 404 that is expected."""
        connect = http.client.HTTPSConnection if self._url.scheme == "https" else http.client.HTTPConnection
        timeout_s, self._timeout_s = self._timeout_s, TIMEOUT_S
        with contextlib.closing(connect(self._url.netloc.rpartition("@")[2], timeout=timeout_s)) as connection:
            connection.request(method, self._url.path + path, headers=headers)
            response = connection.getresponse()
            if response.status == 404 and may_be_absent:
                return ""
            if response.status not in (200, 204):
                raise OSError(f"HTTP {response.status} {response.reason}")
            return response.read(_MAX_BYTES).decode(errors="replace").strip()


def is_imminent(event: Mapping[str, Any], now: float) -> bool:
    """Return whether one of Azure's scheduled events is about to end its VMs' processes, at a Unix time."""
    if event["EventType"] in ("Reboot", "Redeploy"):  # once started, these have no time, and stay listed afterwards
        start = event["NotBefore"]
        return bool(start) and parsedate_to_datetime(start).timestamp() < now + MAINTENANCE_LEAD_S
    return event["EventType"] in ("Preempt", "Terminate")  # a Freeze only pauses the VM for seconds


def poll_for_notice(ask: Callable[[], str], on_notice: Callable[[str], object], warn: Callable[[str], object]) -> None:
    """Call `ask` in a daemon thread until it returns a notice, and pass that on. If it keeps failing, warn once."""

    def poll() -> None:
        failures = 0
        has_warned = False
        while True:
            try:
                if notice := ask():
                    on_notice(notice)
                    return
                failures = 0
            except Exception as e:  # of the connection, or of a reply in another format
                if (failures := failures + 1) == FAILURES_BEFORE_WARNING and not has_warned:
                    has_warned = True
                    warn(
                        f"warning: can't ask for a preemption notice ({type(e).__name__}: {e}), so one may be missed; "
                        "still trying: check that --preemption-notice names this host's provider"
                    )
            time.sleep(INTERVAL_S)

    threading.Thread(target=poll, name="preemption notice", daemon=True).start()
