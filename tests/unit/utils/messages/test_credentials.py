"""Which strings are secret, and how they are removed."""

import json
import random
import string
import uuid
from collections.abc import Iterator
from urllib.parse import quote

import pytest

from outlast.config import Alerts
from outlast.config.store_urls import check_store
from outlast.core.events import to_line
from outlast.core.parallel import first_line
from outlast.core.store.client.remote_fs import describe_error
from outlast.errors import ConfigError
from outlast.launch.console.output_lines import LineSplitter
from outlast.launch.helpers.alerts import resolve_destinations
from outlast.launch.replicas.replica_process import ProcessOutput
from outlast.utils.messages import credentials
from outlast.utils.messages.log import logger


def forget_secrets(patch: pytest.MonkeyPatch) -> None:
    """Act as a new process."""
    for name, empty in {"_placeholders": {}, "_initial": {}, "_by_name": {}, "_spellings": ()}.items():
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
    output.feed(b"Config(api_key='q7Zx9Kp2', eos_token='<|endoftext|>')\npassword: sunshine1\ntoken: elephants\n")
    expected = "Config(api_key='<secret>', eos_token='<|endoftext|>')\npassword: <secret>\ntoken: elephants\n"
    assert (tmp_path / "log").read_text() == expected


def test_a_stored_string_gets_the_secret_of_the_process_that_loads_it(monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "hf_abc1234")
    credentials.remember_process()
    stored = credentials.conceal("Bearer hf_abc1234", "headers['Authorization']")
    forget_secrets(monkeypatch)
    monkeypatch.setenv("HF_TOKEN", "hf_new5678")
    assert "abc" not in stored and credentials.reveal(stored) == "Bearer hf_new5678"


def test_an_alerts_command_with_a_secret_is_not_stored():
    assert Alerts(("notify --token abc_45678", "notify --loud")).without_secrets().to == ("notify --loud",)


NAMES = ("token", "secret", "storage_key", "api_key", "hf_token", "password")
WORDS = ("model", "best", "elephants", "step", "checkpoint", "Llama", "tokenizer", "GPT", "maxLength", "Zürich")


def ordinary_value(rng: random.Random) -> str:
    """Return a number, a path, or a few words and numbers."""
    number = rng.lognormvariate(0, 8) * rng.choice([-1, 1])
    word, other = rng.sample(WORDS, 2)
    step = f"{rng.randrange(10**5):0{rng.randrange(1, 9)}}"
    numbers = [repr(number), f"{number:.6f}", f"{number:e}", f"{abs(number):.5f}ms", str(rng.getrandbits(60))]
    paths = [f"{word}s/{other}-{step}.pt", f"/data/{rng.getrandbits(48):x}/{word}", f"s3://bucket/{word}_{step}.json"]
    return rng.choice([*numbers, *paths, word, f"{word}{rng.choice(' _-.')}{other}_{step}", "2031-05-06T07:08:09Z"])


def random_secret(rng: random.Random) -> str:
    """Return a made-up secret in one of the usual encodings."""
    alphabets = ["0123456789abcdef", *(string.ascii_letters + string.digits + more for more in ("", "+/", "-_"))]
    texts = ["".join(rng.choices(alphabet, k=rng.randrange(24, 65))) for alphabet in alphabets]
    return rng.choice([*texts, str(uuid.UUID(int=rng.getrandbits(128)))])


def test_no_name_makes_a_number_a_path_or_words_from_training_a_secret():
    rng = random.Random(0)
    for _ in range(3000):
        value = ordinary_value(rng)
        assert credentials.conceal(value, rng.choice(NAMES)) == value
    assert not credentials.known_secrets()


def test_ordinary_output_stays_as_it_is():
    rng = random.Random(0)
    for _ in range(3000):
        value = ordinary_value(rng)
        is_path_or_number = "/" in value or not value[0].isalpha()
        name = rng.choice(NAMES[:-1]) if is_path_or_number else "name"
        line = rng.choice([f"loss per {name}: {value} |", f"Config({name}={value!r})", f"saved {value}"])
        assert credentials.redact_output(line) == line
    for line in ("hf_hub_download(x)", "sk-learn-random-forest-baseline", "http://host:80/a@b", "ssh://git@host:22/x"):
        assert credentials.redact_output(line) == line


def test_a_random_string_with_a_credentials_name_is_secret_even_if_training_has_obtained_it():
    rng = random.Random(0)
    for _ in range(3000):
        secret, name = random_secret(rng), rng.choice(NAMES)
        assert credentials.is_secret(name, secret, is_initial=False), secret
        assert credentials.redact_output(f"{name}={secret}") == f"{name}=<secret>"


MADE_UP = "NotAReal0123456789abcdefghijklmnopqr"


@pytest.mark.parametrize(
    ("text", "secret"),
    [
        *((text, prefix + MADE_UP) for text in ('f("{}")', r"'a\n{}'", "\x1b[1m{}") for prefix in ("hf_", "ghp_")),
        ("key {} was rejected", f"sk-{MADE_UP}"),
        ("postgres://me:{}@host/db", "p@ss"),
        ("https://host/a?X-Amz-Expires=60&X-Amz-Signature={}&b=1", MADE_UP),
        ("https://hooks.slack.com/services/{}", f"T0/B0/{MADE_UP}"),
        ("Authorization: Bearer {}", MADE_UP),
        ('wandb.login(key="{}")', "0a1b" * 10),
    ],
)
def test_a_well_known_form_needs_no_name(text, secret):
    assert credentials.redact_output(text.format(secret)) == text.format("<secret>")
    assert secret not in to_line({"kind": "end", "reason": text.format(secret)})


def test_a_urls_password_is_known_from_the_environment_and_can_be_replaced(monkeypatch):
    monkeypatch.setenv("DATABASE_URL", url := f"postgres://me:{MADE_UP}@host/db")
    assert credentials.redact_message(f"{MADE_UP} was denied") == "<secret> was denied"
    stored = credentials.conceal(url)
    forget_secrets(monkeypatch)
    monkeypatch.setenv("DATABASE_URL", url := f"postgres://me:{MADE_UP[::-1]}@host/db")
    assert MADE_UP not in stored and credentials.reveal(stored) == url


def test_a_sample_of_text_keeps_what_looks_like_a_token():
    for sample in (f"login('hf_{MADE_UP}') # in a corpus of code", f"https://host/image.jpg?sig={MADE_UP}"):
        assert credentials.conceal(sample) == sample


def test_the_address_of_the_alerts_is_secret():
    resolve_destinations(Alerts((f"https://example.test/hook/{MADE_UP}", "https://example.test/my-topic")))
    text = f"url: /hook/{MADE_UP} and https://example.test/my-topic"
    assert credentials.redact(text) == "url: /hook/<secret> and <secret>"


@pytest.mark.parametrize("is_known", [True, False])
def test_no_part_of_a_secret_survives_a_cut(monkeypatch, tmp_path, is_known):
    rng = random.Random(0)
    secret = random_secret(rng) if is_known else f"hf_{MADE_UP}"
    monkeypatch.setenv("API_KEY", secret if is_known else "")
    output = ProcessOutput("g0", tmp_path / "log", (shown := []).append, [])
    for position in range(150, 305):
        error = ValueError(f"{'.' * position}{secret} was denied")
        output.feed(f"{error}\n".encode())
        assert secret[:4] not in f"{first_line(error)} {describe_error(error)} {output.last}"
    monkeypatch.setattr(LineSplitter, "MAX", 400)
    for position in range(1, len(secret)):
        output.feed(f"{'.' * 400} {secret[:position]}".encode())
        output.feed(f"{secret[position:]}\n".encode())
    text = f"{shown} {(tmp_path / 'log').read_text()}"
    assert secret[:4] not in text and secret[-4:] not in text


@pytest.mark.parametrize(
    ("address", "found"),
    [
        ("s3://bucket/mine\r", "ends with a carriage return"),
        (" s3://bucket/mine", "begins with a space"),
        ('"/mnt/store"', "begins with a quotation mark"),
    ],
)
def test_a_stores_stray_character_is_named(address, found):
    with pytest.raises(ConfigError, match=f"checkpoint.store {found}"):
        check_store("checkpoint.store", address)
