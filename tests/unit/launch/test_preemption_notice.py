"""Preemption notices, against a mock on loopback. Always give a base URL: without one, the real service is asked.

The paths, headers and replies are those in the providers' documentation.
"""

import json
import socket
import time
from collections.abc import Iterator
from email.utils import formatdate

import pytest
from metadata_server import AWS_NOTICE, MetadataServer

from outlast.errors import ConfigError
from outlast.launch import preemption_notice
from outlast.launch.preemption_notice import NoticeSource


@pytest.fixture
def service(monkeypatch: pytest.MonkeyPatch) -> Iterator[MetadataServer]:
    monkeypatch.setattr(preemption_notice, "INTERVAL_S", 0.01)
    with MetadataServer() as server:
        monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
        monkeypatch.delenv("no_proxy", raising=False)
        yield server


def test_aws_reuses_its_token_until_it_expires(service: MetadataServer) -> None:
    source = NoticeSource(f"aws={service.url}")
    assert source.ask() == source.ask() == "" and service.num_tokens == 1
    service.token, service.notice = "renewed", AWS_NOTICE
    with pytest.raises(OSError, match="401"):
        source.ask()
    assert source.ask() == "terminate at 2017-09-18T08:22:00Z"


def test_aws_works_without_a_token_where_that_is_allowed(service: MetadataServer) -> None:
    service.token, service.notice = None, AWS_NOTICE
    assert NoticeSource(f"aws={service.url}").ask()


def test_gcp(service: MetadataServer) -> None:
    source, service.notice = NoticeSource(f"gcp={service.url}/"), "FALSE"
    assert not source.ask()
    service.notice = "TRUE"
    assert source.ask()


@pytest.mark.parametrize(
    ("kind", "vm", "in_s", "is_notice"),
    [
        ("Preempt", "WestNO_1", 30, True),
        ("Preempt", "WestNO_1", None, True),
        ("Preempt", "WestNO_10", 30, False),
        ("Terminate", "WestNO_1", 300, True),
        ("Freeze", "WestNO_1", 30, False),
        ("Redeploy", "WestNO_1", 60, True),
        ("Redeploy", "WestNO_1", 7 * 86400, False),
        ("Reboot", "WestNO_1", None, False),
    ],
)
def test_azure(service: MetadataServer, kind: str, vm: str, in_s: int | None, is_notice: bool) -> None:
    start = "" if in_s is None else formatdate(time.time() + in_s, usegmt=True)
    event = {"EventType": kind, "Resources": ["WestNO_0", vm], "NotBefore": start}
    service.notice = json.dumps({"DocumentIncarnation": 2, "Events": [event]})
    assert bool(NoticeSource(f"azure={service.url}").ask()) == is_notice


@pytest.mark.parametrize(("text", "notice"), [(None, ""), ("", ""), ("False\n", ""), ("at noon\n", "at noon")])
def test_a_plain_url(service: MetadataServer, text: str | None, notice: str) -> None:
    service.notice = text
    assert NoticeSource(f"{service.url}/notice?host=a").ask() == notice


@pytest.mark.parametrize("option", ["amazon", "aws=", "aws=host", "ftp://127.0.0.1/", "http://", "http://127.0.0.1:x"])
def test_other_values_are_rejected(option: str) -> None:
    with pytest.raises(ConfigError, match="expected aws, gcp, azure"):
        NoticeSource(option)


def test_a_service_that_hangs_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preemption_notice, "TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(TimeoutError):
        NoticeSource(f"aws=http://127.0.0.1:{silent.getsockname()[1]}").ask()
