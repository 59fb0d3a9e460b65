"""Knows which strings are secret, and removes them from what outlast writes. Imports nothing else of outlast.

A *secret* is a string of at least eight characters in an environment variable, an argument or an attribute that has the
name of a credential. Once it is known, it is also removed from any other text that contains it.
One that looks like ordinary words, such as `training` or `client_id`, may be in a value by coincidence. So it is
removed from messages, but from values only under the name of a credential.

Messages and fingerprints get `HIDDEN` in its place. Stored values get a placeholder with the name under which it was
found, such as `<secret:$HF_TOKEN>`, and the process that loads them fills in its own secret of that name.
"""

import json
import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any
from urllib.parse import quote

MIN_LENGTH = 8
HIDDEN = "<secret>"
MAX_SECRETS = 256
"""How many secrets are looked for in other texts. Further ones are recognized only by their own names."""

# Other kinds of tokens and keys, such as `eos_token`, `instance_token` and `label_key`, determine the training.
_TOKEN_KINDS = (
    "access|api|app|auth|bearer|bot|csrf|oauth|personal|private|refresh|sas|secret|security|service|session|tracking|"
    "ci_job|databricks|discord|gh|github|gitlab|hf|hf_read|hf_write|hub|hugging_face|huggingface|jupyter|kaggle|neptune|"
    "outlast|slack|telegram|vault|wandb"
)
_KEY_KINDS = "access|account|api|app|auth|client|encryption|kaggle|license|master|openai|private|secret|storage|wandb"
_CREDENTIAL = re.compile(
    rf"(^|_)(secret|credential|authorization|connection_string|({_TOKEN_KINDS})_?token|({_KEY_KINDS})_?key(_id)?)s?$"
    r"|(password|passwd|passphrase|_pwd)s?$|^token$"
)
_WORD_LIKE = re.compile(r"[A-Z]?[a-z]+|.*[^\w.~+/=:-].*", re.ASCII | re.DOTALL)
"""Matches a value that is taken for text if its name is just `token` or `secret`, such as `<|endoftext|>`."""
_WORDS = re.compile(r"([A-Z]?[a-z]{1,15}([ _.-][a-z]{1,15}){0,2}|[A-Z]{1,15}(_[A-Z]{1,15}){0,2})_?\d{0,2}")
"""Matches a secret that another value may equal or contain by coincidence."""
_ASSIGNMENT = re.compile(r"""(?<![\w-])([\w-]{5,64})["']?(?:=|: )(?=["']([^"'\n]{8,})["']|([^\s"',;)}&]{8,}))""")
_PLACEHOLDER = re.compile(r"<secret:([^<>]+)>")

_placeholders: dict[str, str] = {}
"""Each known secret -> what is stored in its place. Longer secrets come first, because they may contain others."""
_by_name: dict[str, str] = {}
_spellings: tuple[str, ...] = ()
"""The known secrets as they are, as `repr`, JSON and URLs escape them, and the lines of those that have several."""

on_new_secret: list[Callable[[str], None]] = []
"""Functions that are called with each secret when it becomes known."""


def is_secret(name: str, value: object) -> bool:
    """Return whether a value is a secret, given its name, such as `HF_TOKEN`, `--api-key` or `config['password']`."""
    if not isinstance(value, str) or len(value) < MIN_LENGTH or not (word := _credential_name(name)):
        return False
    if word in ("token", "secret") and _WORD_LIKE.fullmatch(value):
        return False
    if word.endswith(("token", "tokens")) and value.startswith(("<", "[")):  # such as a `bot_token` for a chat template
        return False
    is_key_file = value.startswith("/") and os.path.exists(value)  # noqa: PTH110  (`Path` raises for some texts)
    return not (is_key_file or HIDDEN in value or _PLACEHOLDER.search(value))


def has_credential_name(name: str) -> bool:
    """Return whether a setting with this name may hold a secret."""
    return bool(_credential_name(name))


@lru_cache(maxsize=4096)
def _credential_name(name: str) -> str:
    """Return the last part of a name in snake case if it is that of a credential, and otherwise an empty string."""
    last = re.split(r"[.\[]", name)[-1]
    words = re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+|\d+", last)
    snake_case = "_".join(words).lower()
    return snake_case if _CREDENTIAL.search(snake_case) else ""


def _is_words(secret: str) -> bool:
    return bool(_WORDS.fullmatch(secret))


# Finding secrets ---------------------------------------------------------------------------------


def remember(name: str, value: object, is_initial: bool = True) -> None:
    """Take note of a value if it is a secret.

    Args:
        name: Its name.
        value: Any value.
        is_initial: Whether it is from before training, so that a restarted process has a secret of that name too.
    """
    if not is_secret(name, value):
        return
    assert isinstance(value, str)
    if is_initial:
        _by_name[name] = value
    # Otherwise it is made of a known one, as in "Bearer …".
    if not any(secret in value and not _is_words(secret) for secret in _placeholders):
        add_secret(value, f"<secret:{name}>" if name in _by_name else HIDDEN)


def add_secret(secret: str, placeholder: str = HIDDEN) -> None:
    """Have a string removed from all texts from now on."""
    global _placeholders, _spellings  # they are replaced, because other threads may be iterating over them
    if secret in _placeholders or len(_placeholders) >= MAX_SECRETS:
        return
    known = _placeholders | {secret: placeholder}
    spellings = {*_spellings, secret, repr(secret)[1:-1], json.dumps(secret)[1:-1], quote(os.fsencode(secret), safe="")}
    lines = map(str.strip, secret.splitlines())  # logs are redacted line by line
    spellings |= {line for line in lines if len(line) >= MIN_LENGTH}
    _spellings = tuple(sorted(spellings, key=len, reverse=True))
    _placeholders = {each: known[each] for each in sorted(known, key=len, reverse=True)}
    for notify in on_new_secret:
        notify(secret)


def known_secrets() -> list[str]:
    """Return the secrets that are known so far."""
    return [*_placeholders]


def remember_process() -> None:
    """Take note of the secrets in this process's environment and arguments, which a script may change at any time."""
    for name in sorted(os.environ):
        remember(f"${name}", os.environ.get(name))  # another thread may have deleted it
    remember_arguments([*map(str, sys.argv)])


def remember_arguments(args: Sequence[str]) -> None:
    """Take note of the secrets in a command, in the forms `--name value`, `--name=value` and `name=value`."""
    for _, readings in _named_arguments(args):
        for name, value in readings:
            remember(name, value)


def _named_arguments(args: Sequence[str]) -> Iterator[tuple[str, list[tuple[str, str]]]]:
    """Yield each argument with the ways to read it as a name and a value."""
    for previous, arg in zip(["", *args], args, strict=False):
        name, _, value = arg.partition("=")
        follows_name = previous.startswith("-") and "=" not in previous and not arg.startswith("--")
        yield arg, [(name, value), *([(previous, arg)] if follows_name else [])]


# Messages ----------------------------------------------------------------------------------------


def has_secret(text: str) -> bool:
    """Return whether a text contains a known secret."""
    return any(spelling in text for spelling in _spellings)


def redact(text: str, keeps_words: bool = False) -> str:
    """Return a text with `HIDDEN` in place of each known secret, optionally except those that are ordinary words."""
    for spelling in _spellings:
        if spelling in text and not (keeps_words and _is_words(spelling)):
            text = text.replace(spelling, HIDDEN)
    return text


def redact_message(text: str) -> str:
    """Like `redact`, but look at the process's environment and arguments first."""
    remember_process()
    return redact(text)


def redact_arguments(args: Sequence[str]) -> list[str]:
    """Return a command without its secrets, so that it identifies a run whichever ones it has."""
    remember_process()
    remember_arguments(args)
    return [
        redact(arg, keeps_words=not any(is_secret(name, value) for name, value in readings))
        for arg, readings in _named_arguments(args)
    ]


def redact_event(event: Mapping[str, Any]) -> dict[str, Any]:
    """Return an event without secrets. Ordinary words are removed only from sentences, which no reader interprets."""
    return {
        name: redact(value) if isinstance(value, str) and " " in value else _redact_field(name, value)
        for name, value in event.items()
    }


def _redact_field(name: str, value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _redact_field(str(key), item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_redact_field(name, item) for item in value]
    return redact(value, keeps_words=not is_secret(name, value)) if isinstance(value, str) else value


def redact_output(text: str) -> str:
    """Like `redact`, but also remove the unknown secrets that a program's output names, as in `api_key='…'`."""
    for name, quoted, unquoted in _ASSIGNMENT.findall(text):
        if is_secret(name, quoted or unquoted):
            text = text.replace(quoted or unquoted, HIDDEN)
    return redact(text)


# Stored values -----------------------------------------------------------------------------------


def conceal(text: str, name: str = "", is_initial: bool = False) -> str:
    """Return a string with a placeholder for each secret. For the other arguments, see `remember`."""
    if len(text) < MIN_LENGTH:
        return text
    remember(name, text, is_initial)
    for secret, placeholder in _placeholders.items():
        if secret in text and (is_secret(name, text) or not _is_words(secret)):
            text = text.replace(secret, placeholder)
    return HIDDEN if is_secret(name, text) else text


def leave_to_process(text: str, path: str, concealed: str) -> str:
    """Return what to store for a concealed string, so that a process that loads it keeps its own secret at that path.

    A copy of another name's secret keeps that name's placeholder, which a process can fill in without having the path.
    """
    name = path.replace("<", "").replace(">", "")
    own = f"<secret:{name}>"
    if is_secret(name, text) and (concealed in (HIDDEN, own) or _by_name.get(name) == text):
        _by_name[name] = text
        return own
    return concealed


def reveal(text: str) -> str:
    """Return a stored string with this process's secrets. A placeholder for which it has none stays."""
    if "<secret:" not in text:
        return text
    remember_process()
    return _PLACEHOLDER.sub(lambda match: _by_name.get(match[1], match[0]), text)


def is_withheld(text: str, concealed: str) -> bool:
    """Return whether `conceal` has removed a secret that arose during training, which no other process can fill in."""
    return concealed.count(HIDDEN) > text.count(HIDDEN)


def lacks_secret(value: object) -> bool:
    """Return whether a loaded value is a string whose secret this process couldn't fill in."""
    return isinstance(value, str) and (value == HIDDEN or ("<secret:" in value and has_placeholder(value)))


def has_placeholder(text: str) -> bool:
    """Return whether a string has the placeholder of a named secret."""
    return bool(_PLACEHOLDER.search(text))
