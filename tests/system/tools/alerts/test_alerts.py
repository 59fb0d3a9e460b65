"""Tests of the alert rules on synthetic events, and of delivery to a webhook server on loopback."""

from pathlib import Path

from runs import TrainerLaunch, eventually

from outlast.tools.alerts.delivery import Outbox, redact_destination
from tests.unit.tools.alerts.test_alerts import WebhookServer
from tests.unit.tools.alerts.test_alerts import hook as hook


def test_a_failed_delivery_is_retried_and_reported_without_the_secret(hook: WebhookServer) -> None:
    hook.statuses = [503]
    outbox = Outbox([hook.url, "sh -c false"])
    outbox.put({"text": "hello"})
    failures = outbox.flush()
    assert failures == [
        "failed to send an alert to http://127.0.0.1/…: HTTP status 503",
        "failed to send an alert to sh: exit code 1",
    ]
    assert not outbox.flush(), "the retry is not due yet"
    assert len(outbox.flush(last=True)) == 1 and hook.received == [{"text": "hello"}]
    assert redact_destination("tgram://bot-token/chat") == "tgram://…"


def test_a_killed_launcher_alerts(hook: WebhookServer, tmp_path: Path) -> None:
    run = TrainerLaunch(tmp_path / "run", 1, training__steps=100_000, alerts__to=hook.url)
    run.wait_step(3)
    run.popen.kill()
    (message,) = eventually(lambda: hook.received, "the message")
    assert message["needs_you"] and "launcher was killed" in message["text"]
