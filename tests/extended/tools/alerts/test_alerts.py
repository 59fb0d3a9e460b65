"""Tests of the alert rules on synthetic events, and of delivery to a webhook server on loopback."""

import json
from pathlib import Path

from runs import TrainerLaunch

from outlast.tools.alerts.delivery import send
from outlast.tools.alerts.process import as_json
from outlast.tools.alerts.rules import Alert
from tests.unit.tools.alerts.test_alerts import WebhookServer
from tests.unit.tools.alerts.test_alerts import hook as hook


def test_webhooks_commands_and_services_get_the_message(hook: WebhookServer, tmp_path: Path) -> None:
    message = as_json(tmp_path / "run", Alert("finished", "finished, at step 4 of 4", False, "k"))
    assert not send(hook.url, message)
    assert not send(hook.url.replace("http://", "json://"), message), "apprise's plain service"
    assert hook.received[0] == message and "finished, at step 4 of 4" in hook.received[1]["message"]
    script = tmp_path / "notify.sh"
    script.write_text(f'cat > {tmp_path}/stdin; echo "$1 $2" > {tmp_path}/words')
    assert not send(f"sh {script} 'to me'", message)
    assert not send("true http://127.0.0.1/hook", message), "a command may have a URL as an argument"
    assert json.loads((tmp_path / "stdin").read_text()) == message
    assert (tmp_path / "words").read_text() == f"to me {message['text']}\n"


def test_a_launch_sends_alerts_and_never_writes_the_url_to_disk(hook: WebhookServer, tmp_path: Path) -> None:
    run = TrainerLaunch(tmp_path / "run", 1, training__steps=6, alerts__to=hook.url)
    run.end_in_order()
    assert [(m["cause"], m["needs_you"], m["run"]) for m in hook.received] == [("finished", False, "run")]
    texts = [f.read_text(errors="replace") for f in (tmp_path).rglob("*") if f.is_file() and f.suffix != ".safetensors"]
    assert len(texts) > 5 and not any("s3cret" in text for text in texts)
