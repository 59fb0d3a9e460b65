"""Tests of the alert rules on synthetic events, and of delivery to a webhook server on loopback."""

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from fake_run import FakeRun, with_trainer, write_run
from runs import end_all

from outlast.config import kept_toml
from outlast.config.store_urls import training_location
from outlast.core.store.store_outage import SETTLE_S, SILENT_S
from outlast.errors import ConfigError
from outlast.tools.alerts import payloads
from outlast.tools.alerts.deduplication import AlertMarkers
from outlast.tools.alerts.delivery import Outbox, send
from outlast.tools.alerts.process import LaunchTail, as_json
from outlast.tools.alerts.rules import MAX_NONFINITE_STEPS, Alert, AlertRules
from outlast.trainer.commands.launch import read_options
from outlast.trainer.config import Config, load_config


def alerts_for(events: list[dict[str, Any]], rules: AlertRules) -> list[tuple[str, bool]]:
    """Return the cause and `needs_you` of each alert that the events trigger."""
    return [(m.cause, m.needs_you) for e in events for m in rules.on_event(e)]


def started_run(steps: int = 40) -> FakeRun:
    """Return a run with two started groups."""
    run = FakeRun(steps=steps)
    run.start(0, 1)
    return run


def test_a_stall_sends_one_alert_and_one_all_clear() -> None:
    run, rules = started_run(), AlertRules(60, 0, 100.0)
    assert not alerts_for(run.run(5).events, rules)
    (stalled,) = [m for wait in (10, 61, 62, 500) for m in rules.on_tick(run.t + wait)]
    assert (stalled.cause, stalled.needs_you) == ("stalled", True)
    assert "at step 5 of 40" in stalled.text
    run.t += 500
    before = len(run.events)
    assert alerts_for(run.run(9).events[before:], rules) == [("stalled", False)]


def test_the_steps_of_a_second_training_are_no_stall(tmp_path: Path) -> None:
    rules, tail = AlertRules(60, 0, 100.0), LaunchTail(tmp_path, 100.0)
    for training in (1, 2):
        run = FakeRun(steps=5)
        run.t += 500 * training
        run.start(0, 1)
        write_run(Path(training_location(tmp_path, training)), run.run(5).events)
        assert not alerts_for([*tail.stream()], rules)
        assert not [*rules.on_tick(run.t + 10)]


@pytest.mark.parametrize("recovers", [False, True])
def test_the_same_problem_in_a_second_training_is_a_new_alert(tmp_path: Path, recovers: bool) -> None:
    rules, tail, markers = AlertRules(60, 0, 100.0), LaunchTail(tmp_path, 100.0), AlertMarkers(tmp_path)
    for training in (1, 2):
        run = FakeRun(steps=10)
        run.t += 500 * training
        run.start(0, 1)
        for event in run.run(MAX_NONFINITE_STEPS + recovers).events:
            if event["kind"] == "commit" and event["step"] <= MAX_NONFINITE_STEPS:
                event["loss"] = None
        write_run(Path(training_location(tmp_path, training)), run.events)
        sent = [alert for event in tail.stream() for alert in rules.on_event(event) if markers.claim(alert)]
        assert [alert.needs_you for alert in sent] == ([True, False] if recovers else [True])
        assert sent[0].text.endswith("NaN or infinite since step 1")


def test_a_group_that_is_given_up_alerts_and_a_restarted_one_does_not() -> None:
    run, rules = started_run(), AlertRules(60, 0, 100.0)
    run.run(3).kill(1)
    assert not alerts_for(run.events, rules)
    died = {"t": 200.0, "kind": "died", "group": 1, "pid": 2, "code": 1, "restart_in": None, "reason": "6 deaths"}
    back = {"t": 300.0, "kind": "spawn", "group": 1, "pid": 3}
    assert alerts_for([died, back, back], rules) == [("given up", True), ("given up", False)]
    assert not alerts_for([died | {"code": 143}, died | {"code": 0}], rules), "a requested stop or a normal exit"


def test_failed_or_overdue_checkpoints_alert() -> None:
    rules = AlertRules(60, 5, 100.0)
    assert alerts_for(started_run().run(25).events, rules) == [("unsaved", True)]
    save = {"t": 300.0, "kind": "checkpoint", "action": "save", "step": 25}
    fail = save | {"action": "fail", "why": "No space left on device"}
    assert alerts_for([save, save, fail, fail, save], rules) == [
        ("unsaved", False),
        ("unsaved", True),
        ("unsaved", False),
    ]


def test_incomplete_checkpoints_alert_once() -> None:
    save = {"t": 300.0, "kind": "checkpoint", "action": "save", "step": 25}
    incomplete = save | {"why": "the checkpoint of step 25 is incomplete"}
    found = alerts_for([save, incomplete, incomplete, save], AlertRules(60, 0, 100.0))
    assert found == [("incomplete", True), ("incomplete", False)]


def test_a_persistent_non_finite_loss_alerts_and_a_skipped_step_does_not() -> None:
    events, rules = started_run().run(20).events, AlertRules(60, 0, 100.0)
    for e in events:
        if e["kind"] == "commit" and (e["step"] == 3 or 8 <= e["step"] < 8 + MAX_NONFINITE_STEPS):
            e["loss"] = float("nan")
    assert alerts_for(events, rules) == [("loss", True), ("loss", False)]


def test_alerts_about_a_user_program_assume_no_language_model() -> None:
    events, rules = with_trainer(started_run().run(20).events, "a script"), AlertRules(60, 0, 100.0)
    for e in events:
        if e["kind"] == "commit" and 8 <= e["step"] < 8 + MAX_NONFINITE_STEPS:
            e["loss"] = float("nan")
    assert [m.text for e in events for m in rules.on_event(e)] == [
        "the loss has been NaN or infinite since step 8",
        "the loss is finite again at step 13: 0.38461538461538464",
    ]


def test_the_end_of_a_run_and_silent_data_corruption_alert() -> None:
    rules = AlertRules(60, 0, 100.0)
    alerts_for(started_run(4).run(4).events, rules)
    end = {"t": 400.0, "kind": "end", "code": 0, "reason": "finished"}
    assert alerts_for([end], rules) == [("finished", False)]
    assert alerts_for([end | {"code": 1}], rules) == [("failed", True)]
    assert not alerts_for([end | {"code": 143}], rules), "the stop was requested"
    wrong = {"t": 400.0, "kind": "wrong", "life": "a", "wrong": "g1:b", "machine": "node7, group 1", "sound": 3}
    (message,) = [m for group in (0, 2) for m in rules.on_event(wrong | {"group": group})]
    assert message.text.startswith("node7, group 1 was quarantined for silent data corruption")


def test_concurrent_launches_send_an_alert_once(tmp_path: Path) -> None:
    message = Alert("stalled", "no step for 10:00", True, "stalled 123.4")
    for _ in range(3):  # launches that start later report the same failure again, once
        launches = [AlertMarkers(tmp_path), AlertMarkers(tmp_path)]
        assert [markers.claim(message) for markers in launches] == [True, False]


def test_replayed_steps_do_not_clear_an_infinite_loss() -> None:
    rules = AlertRules(60, 0, 100.0)

    def commits(steps: range) -> list[dict[str, Any]]:
        return [
            {"t": 100.0, "kind": "commit", "step": s, "tokens": 8, "loss": None if 8 <= s < 20 else 1} for s in steps
        ]

    assert alerts_for(commits(range(1, 15)) + commits(range(5, 20)), rules) == [("loss", True)]
    assert alerts_for(commits(range(20, 21)), rules) == [("loss", False)]


# Store outages -------------------------------------------------------------------------------------


def checkpoint(t: float, action: str, group: int = 0, **fields: Any) -> dict[str, Any]:
    """Return a `checkpoint` event. By default it concerns the local disk."""
    path = "run/checkpoints/step-00000010"
    return {"t": t, "kind": "checkpoint", "action": action, "group": group, "step": 10, "path": path, **fields}


def upload_failure(t: float, group: int = 0) -> dict[str, Any]:
    """Return the event of a failed upload."""
    return checkpoint(t, "fail", group, path="s3://bucket/run", why="denied", store=True)


def alerts_until(now: float, events: list[dict[str, Any]]) -> list[tuple[str, bool]]:
    """Return the cause and `needs_you` of the alerts that these events have caused by some time."""
    rules = AlertRules(1e9, 0, 100.0)
    return alerts_for(events, rules) + [(m.cause, m.needs_you) for m in rules.on_tick(now)]


OUTAGE, ALL_CLEAR = ("store", True), ("store", False)


@pytest.mark.parametrize("has_flag", [True, False])
def test_local_checkpoints_and_store_outages_are_independent(has_flag: bool) -> None:
    failure = {key: value for key, value in upload_failure(101).items() if has_flag or key != "store"}
    events = [failure, checkpoint(102, "save"), failure | {"t": 103}, checkpoint(104, "fail", why="disk full")]
    assert alerts_until(1e5, [*events, checkpoint(105, "save")]) == [OUTAGE, ("unsaved", True), ("unsaved", False)]


def test_a_bucket_outage_sends_one_alert_and_one_all_clear() -> None:
    run, rules = started_run(), AlertRules(60, 0, 100.0)
    for why, step in (("denied", 1), ("", 2)):  # a round may commit while only deletes fail
        run.events.clear()
        for group in (0, 1):
            run.emit("bucket", group, step=step, path="s3://bucket/run", why=why)
        assert alerts_for(run.run(step).events, rules) == [("bucket", bool(why))]


def test_an_outage_ends_when_every_group_has_recovered() -> None:
    events = [upload_failure(101, 0), upload_failure(102, 1), checkpoint(103, "store_recovered", 0)]
    assert alerts_until(200, events) == [OUTAGE]
    assert alerts_until(103 + SILENT_S, events) == [OUTAGE, ALL_CLEAR], "group 1 vanished with its machine"
    events.append(checkpoint(200, "store_recovered", 1))
    assert alerts_until(200, events) == [OUTAGE, ALL_CLEAR]
    assert alerts_until(300, [*events, upload_failure(300)]) == [OUTAGE, ALL_CLEAR, OUTAGE]


def test_a_late_failure_or_a_partial_success_is_the_same_outage() -> None:
    late = [upload_failure(101, 0), checkpoint(102, "store_recovered", 0), upload_failure(101 + SETTLE_S, 1)]
    assert alerts_until(500, late) == [OUTAGE]
    assert alerts_until(500, [upload_failure(101), checkpoint(102, "store")]) == [OUTAGE]


def test_an_outage_outlasts_the_incarnation_that_reported_it() -> None:
    events = [upload_failure(101), {"t": 102, "kind": "start", "group": 0, "step": 10, "steps": 40}]
    assert alerts_until(1e5, events) == [OUTAGE]
    events.append(checkpoint(103, "store"))
    assert alerts_until(103 + SETTLE_S, events) == [OUTAGE, ALL_CLEAR]
    end = {"t": 104, "kind": "end", "code": 0, "reason": "finished"}
    assert alerts_until(104, [*events, end]) == [OUTAGE, ALL_CLEAR, ("finished", False)]


def test_a_launch_that_joins_during_an_outage_does_not_repeat_the_alert(tmp_path: Path) -> None:
    def sent(past: list[dict[str, Any]], event: dict[str, Any]) -> list[bool]:
        rules, markers = AlertRules(60, 0, event["t"]), AlertMarkers(tmp_path)
        for earlier in past:
            rules.on_past_event(earlier)
        return [markers.claim(message) for message in rules.on_event(event)]

    assert sent([], upload_failure(101)) == [True]
    assert sent([upload_failure(101)], upload_failure(120, 1)) == [False]
    assert sent([upload_failure(101), {"t": 130, "kind": "end"}], upload_failure(140)) == [True], "a relaunch"


# Sending -------------------------------------------------------------------------------------------


class WebhookServer(ThreadingHTTPServer):
    """A webhook server on loopback that records the payloads it receives."""

    def __init__(self) -> None:
        self.received: list[dict[str, Any]] = []
        self.statuses: list[int] = []
        """The status codes of the next responses. When it is empty, the status is 200."""
        hook = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"]))
                code = hook.statuses.pop(0) if hook.statuses else 200
                if code == 200:
                    hook.received.append(json.loads(body))
                self.send_response(code)
                self.send_header("Location", "/moved")
                self.end_headers()

            def do_GET(self) -> None:
                self.send_response(200)
                self.end_headers()

            def log_message(self, format: str, *args: Any) -> None:
                pass

        super().__init__(("127.0.0.1", 0), Handler)
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}/hooks/s3cret"


@pytest.fixture
def hook() -> Iterator[WebhookServer]:
    """Start a webhook server, and end it and all launched processes afterwards."""
    server = WebhookServer()
    yield server
    server.shutdown()
    server.server_close()
    end_all()


@pytest.mark.parametrize("code", [301, 302, 303, 307, 308])
def test_a_redirect_is_a_failure(hook: WebhookServer, code: int) -> None:
    hook.statuses = [code, code]
    assert f"redirect ({code})" in send(hook.url, {"text": "hello"})
    assert send(hook.url.replace("http://", "json://"), {"text": "hello"})
    assert not hook.received


def test_a_retried_all_clear_never_follows_a_newer_alert(hook: WebhookServer) -> None:
    hook.statuses = [503, 503]
    outbox = Outbox([hook.url])
    for text, cause in [("all clear", "store"), ("down again", "store"), ("other", "loss")]:
        outbox.put({"text": text, "cause": cause})
        outbox.flush()
    assert [m["text"] for m in hook.received] == ["other"]
    outbox.flush(last=True)
    assert [m["text"] for m in hook.received] == ["other", "all clear", "down again"]


MARKUP = "<!channel> <@U1> @everyone x@here @all <at>a</at> *b* [c](http://d) ``` a&b az://box@account"
ALERT = {"text": MARKUP, "cause": "failed"}


def test_slack_gets_escaped_text(hook: WebhookServer, monkeypatch: pytest.MonkeyPatch) -> None:
    _, payload = payloads.webhook_request("https://hooks.slack.com/services/T0/B0/x", ALERT)
    assert payload["mrkdwn"] is False
    assert payload["text"] == MARKUP.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
    monkeypatch.setitem(payloads._SERVICES, "127.0.0.1/", payloads._slack)
    assert not send(hook.url, ALERT)
    assert hook.received == [payload]


@pytest.mark.parametrize("suffix", ["", "/slack"])
@pytest.mark.parametrize("text", [MARKUP, "`" * 3000])
def test_discord_gets_one_code_block_and_no_mentions(text: str, suffix: str) -> None:
    webhook = "https://discord.com/api/webhooks/1/x"
    url, payload = payloads.webhook_request(f"{webhook}{suffix}?thread_id=2", {"text": text})
    assert url == f"{webhook}?thread_id=2"
    assert payload["allowed_mentions"] == {"parse": []}
    for content in (payload["content"], payloads.apprise_text("discord://1/x", text)):
        before, inside, after = content.split("```")
        assert len(content) <= 2000 and not before and not after
        assert inside.replace("\u200b", "").strip().startswith(text[:500])


@pytest.mark.parametrize(
    "url",
    [
        "https://org.webhook.office.com/webhookb2/x@y/IncomingWebhook/z",
        "https://prod-1.westus.logic.azure.com:443/workflows/x/triggers/manual/paths/invoke?sig=y",
        "https://x.environment.api.powerplatform.com/powerautomate/automations/direct/workflows/x/triggers/manual",
    ],
)
def test_teams_gets_a_card_without_markdown(url: str) -> None:
    _, payload = payloads.webhook_request(url, ALERT)
    (attachment,) = payload["attachments"]
    assert (payload["type"], attachment["contentType"]) == ("message", "application/vnd.microsoft.card.adaptive")
    assert attachment["content"]["body"] == [
        {"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": MARKUP}]}
    ]
    assert ("cause" in payload) == ("workflows" in url), "custom flows keep the generic fields"


def test_other_services_get_no_working_mentions(hook: WebhookServer) -> None:
    assert not send(hook.url, ALERT)
    assert not send(hook.url.replace("http://", "json://"), ALERT)
    for text in (hook.received[0]["text"], hook.received[1]["message"]):
        assert not [word for word in ("<!channel", "<@U1", "@everyone", "@here", "@all", "<at>", "](") if word in text]
        assert text.replace("\u200b", "") == MARKUP and text.endswith("az://box@account")


@pytest.mark.parametrize(
    "markup", ["@**all**", "![](http://a)", "[a][b]", "<https://a|b>", '<a href="a">', "<img src=a>"]
)
def test_other_services_get_no_disguised_links(markup: str) -> None:
    text = payloads.webhook_request("https://chat.example/hooks/x", {"text": markup})[1]["text"]
    assert text != markup == text.replace("\u200b", "")


def test_an_alert_is_one_line_of_limited_length_without_controls() -> None:
    message = as_json(
        Path("/runs/a\x1b[2J"), Alert("failed", "bad\nrow \x1b]0;x\x07\x00\ud800" + "x" * 10**6, True, "k")
    )
    assert message["text"].startswith(r"a\x1b[2J: bad row \x1b]0;x\x07\x00\ud800x") and len(message["text"]) < 4000
    assert all(str(value).isprintable() for value in message.values())


@pytest.mark.parametrize("wrong", ["./s3cret.sh", "http:/127.0.0.1/s3cret", "true 's3cret", "''"])
def test_an_invalid_destination_is_rejected_at_startup(wrong: str) -> None:
    with pytest.raises(ConfigError, match="entry 2 is neither a URL") as error:
        read_options([f"--alerts.to=true,{wrong}"])
    assert "s3cret" not in str(error.value)


def test_destinations_come_from_the_environment_and_urls_are_not_stored(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("notify.sh").touch(0o700)
    args = ["--alerts.to=$MY_HOOK,http://127.0.0.1/s3cret,true http://127.0.0.1/s3cret,./notify.sh"]
    with pytest.raises(ConfigError, match=r"refers to \$MY_HOOK, but MY_HOOK is not set"):
        read_options(args)
    monkeypatch.setenv("MY_HOOK", "http://127.0.0.1/other")
    options = read_options(args)
    assert options.alerts.to == (
        "http://127.0.0.1/other",
        "http://127.0.0.1/s3cret",
        "true http://127.0.0.1/s3cret",
        "./notify.sh",
    )
    assert options.config.alerts.to == ("$MY_HOOK", "./notify.sh")
    assert "s3cret" not in kept_toml(load_config(None, args, Config))
