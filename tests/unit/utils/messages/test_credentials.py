"""Which strings are secret, and how they are removed."""

import json
from collections.abc import Iterator
from urllib.parse import quote

import pytest

from outlast.config import Alerts
from outlast.events import to_line
from outlast.launch.replicas.replica_process import ProcessOutput
from outlast.store.script_arguments import changed_arguments
from outlast.utils.messages import credentials
from outlast.utils.messages.log import logger


def forget_secrets(patch: pytest.MonkeyPatch) -> None:
    """Act as a new process."""
    for name, empty in {"_placeholders": {}, "_by_name": {}, "_spellings": ()}.items():
        patch.setattr(credentials, name, empty)


@pytest.fixture(autouse=True)
def no_known_secrets() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        forget_secrets(patch)
        yield


@pytest.mark.parametrize(
    "name",
    [
        *("HF_TOKEN", "AWS_SECRET_ACCESS_KEY", "WANDB_API_KEY", "PGPASSWORD", "--hf_token", "--api-key", "--token"),
        *("Data.db_password", "args.hub_token", "config['clientSecret']", "headers['Authorization']", "main().apiKey"),
    ],
)
def test_a_long_string_with_the_name_of_a_credential_is_secret(name):
    assert credentials.is_secret(name, "abc_Def12")
    assert not credentials.is_secret(name, "abc_De1") and not credentials.is_secret(name, 123456789)


@pytest.mark.parametrize(
    "name", ["eos_token", "PAD_TOKEN", "--instance_token", "label_key", "key", "tokens", "secret_word", "password.rule"]
)
def test_other_names_are_not_secret(name):
    assert not credentials.is_secret(name, "abc_Def12")


@pytest.mark.parametrize("value", ["<|endoftext|>", "elephants", "[UNUSED_1]", "two words", "▁something"])
def test_a_word_or_a_tokenizers_token_is_not_secret(value):
    assert not credentials.is_secret("token", value) and not credentials.is_secret("bot_token", "<|assistant|>")


def test_a_command_loses_its_secrets_in_all_forms():
    args = ["--hf_token", "hf_abc1234", "--api-key=abc_45678", "db.password=sunshine", "--eos_token", "<|endoftext|>"]
    expected = ["--hf_token", "<secret>", "--api-key=<secret>", "db.password=<secret>", "--eos_token", "<|endoftext|>"]
    assert credentials.redact_arguments(args) == expected


def test_a_secret_is_removed_however_it_is_escaped(monkeypatch):
    monkeypatch.setenv("DB_PASSWORD", secret := 'p@ss"\\wörd/1')
    for text in (secret, repr(secret)[1:-1], json.dumps(secret)[1:-1], quote(secret, safe="")):
        assert credentials.redact_message(f"({text})") == "(<secret>)"


def test_an_event_stays_readable_whatever_the_secret_is(monkeypatch):
    monkeypatch.setenv("A_PASSWORD", "12345678")
    monkeypatch.setenv("B_PASSWORD", "checkpoint")
    credentials.remember_process()
    event = {"kind": "checkpoint", "t": 1712345678.5, "why": ["login 12345678 failed"]}
    assert json.loads(to_line(event)) == event | {"why": ["login <secret> failed"]}


@pytest.mark.parametrize("word", ["training", "client_id", "sks_person", "DISABLED", "resnet50"])
def test_a_secret_that_is_a_word_stays_in_other_values_and_in_an_events_fields(monkeypatch, word):
    monkeypatch.setenv("PGPASSWORD", word)
    assert credentials.redact_arguments(["--mode", word, "--password", word])[1::2] == [word, "<secret>"]
    assert credentials.conceal(f"a {word}", "prompt") == f"a {word}" and word not in credentials.conceal(
        word, "password"
    )
    event = {"kind": "exit", "phase": word, "path": f"/runs/{word}", "trajectory": {"modes": f"['a', '{word}']"}}
    assert json.loads(to_line(event | {"reason": f"{word} was denied"})) == event | {"reason": "<secret> was denied"}


def test_a_log_has_no_line_of_a_key(tmp_path, monkeypatch):
    monkeypatch.setenv(
        "SSH_PRIVATE_KEY", key := f"-----BEGIN KEY-----\n{'MARK1' * 12}\nMARK2abc==\n-----END KEY-----\n"
    )
    ProcessOutput("g0", tmp_path / "log", None, []).feed(f"using {key}".encode())
    assert (tmp_path / "log").read_text() == "using " + "<secret>\n" * 4


def test_a_message_has_no_secret(monkeypatch, capsys):
    monkeypatch.setenv("HF_TOKEN", "hf_abc1234")
    logger.warning("warning: %s was rejected", "hf_abc1234")
    assert capsys.readouterr().out == "warning: <secret> was rejected\n"


def test_a_log_has_no_secret_that_it_names(tmp_path):
    output = ProcessOutput("g0", tmp_path / "log", None, [])
    output.feed(b"Config(api_key='abc_45678', eos_token='<|endoftext|>')\npassword: sunshine1\ntoken: elephants\n")
    expected = "Config(api_key='<secret>', eos_token='<|endoftext|>')\npassword: <secret>\ntoken: elephants\n"
    assert (tmp_path / "log").read_text() == expected


def test_a_stored_string_gets_the_secret_of_the_process_that_loads_it(monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "hf_abc1234")
    credentials.remember_process()
    stored = credentials.conceal("Bearer hf_abc1234", "headers['Authorization']")
    forget_secrets(monkeypatch)
    monkeypatch.setenv("HF_TOKEN", "hf_new5678")
    assert "abc" not in stored and credentials.reveal(stored) == "Bearer hf_new5678"


def test_a_replaced_secret_is_no_other_argument(tmp_path):
    changed_arguments(str(tmp_path), ["--hf_token", "hf_abc1234", "--lr", "1"], is_new=True, replaces=False)
    args = ["--hf_token", "hf_new5678", "--lr", "2"]
    assert changed_arguments(str(tmp_path), args, is_new=False, replaces=False) == ["--lr"]


def test_an_alerts_command_with_a_secret_is_not_stored():
    assert Alerts(("notify --token abc_45678", "notify --loud")).without_secrets().to == ("notify --loud",)
