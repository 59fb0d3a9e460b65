"""Knows which strings are secret, and removes them from what outlast writes. Imports nothing else of outlast.

A *secret* is a string of at least eight characters that has a well-known form, such as `hf_…`, or that looks random and
has the name of a credential. Once it is known, it is also removed from any other text that contains it.

What the user has given before training is also secret if it is a longer phrase under such a name, a password, or in an
environment variable or option with such a name. If it is a word, such as `training`, it may be in a value by
coincidence. So it is removed from messages, but from values only under the name of a credential.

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
_PASSWORD = re.compile(r"(password|passwd|passphrase|_pwd)s?$")
_CREDENTIAL = re.compile(
    rf"(^|_)(secret|credential|authorization|connection_string|({_TOKEN_KINDS})_?token|({_KEY_KINDS})_?key(_id)?)s?$"
    rf"|{_PASSWORD.pattern}|^token$"
)
_WORD_LIKE = re.compile(r"[A-Z]?[a-z]+|.*[^\w.~+/=:-].*", re.ASCII | re.DOTALL)
"""Matches a value that is taken for text if its name is just `token` or `secret`, such as `<|endoftext|>`."""
_WORDS = re.compile(r"([A-Z]?[a-z]{1,15}([ _.-][a-z]{1,15}){0,2}|[A-Z]{1,15}(_[A-Z]{1,15}){0,2})_?\d{0,2}")
"""Matches a secret that another value may equal or contain by coincidence."""
_ORDINARY_PART = re.compile(r"\d*([A-Z]{1,15}|[A-Z]{0,5}[a-z]{1,15}([A-Z][a-z]{2,15}){0,3})(\d+[A-Za-z]{0,2})?|\d+")
"""Matches a word, a number or a time between two separators, such as `Llama3`, `000100`, `8x7b` or `maxLength`."""
_HEXADECIMAL = re.compile(r"(?=.*[a-f])[0-9a-f-]{16,}", re.IGNORECASE)
_TOKEN = re.compile(
    r"(?:hf_|gh[pousr]_)[A-Za-z0-9]{30,}|(?:github_pat_|glpat-|wandb_v1_|xox[abprs]-|sk-|AIza)[\w-]{20,}"
    r"|A[KS]IA[A-Z0-9]{16}|eyJ[\w-]{8,}\.eyJ[\w-]+\.[\w-]+",
    re.ASCII,
)
"""Matches the tokens of Hugging Face, GitHub, GitLab, W&B, Slack, OpenAI, Google and AWS, and JSON web tokens."""
_FORMS = re.compile(
    rf"(?:(?<![A-Za-z0-9])|(?<=\\[nt]|\dm))(?P<token>{_TOKEN.pattern})"  # also after an escape sequence or a color
    r"""|://[^\s/:@"']*:(?P<password>[^\s/"'<{]+)@"""
    r"|[?&](?i:sig|(?:x-amz-|x-goog-)?(?:signature|security-token))=(?P<signature>[\w%+/=.~-]{8,})"
    r"|(?:hooks\.slack\.com/\w+|discord(?:app)?\.com/api/webhooks)/(?P<webhook>[\w/-]{16,})"
    r"""|(?:Bearer |login\((?:\w+=)?\\?["'])(?P<argument>[\w+/=.~-]{16,})""",
    re.ASCII,
)
"""Matches a secret that needs no name, and captures it without its context."""
_ASSIGNMENT = re.compile(r"""(?<![\w-])([\w-]{5,64})["']?(?:=|: )(?=["']([^"'\n]{8,})["']|([^\s"',;)}&]{8,}))""")
_PLACEHOLDER = re.compile(r"<secret:([^<>]+)>")
_STRAY = " \t\r\n\"'"

_placeholders: dict[str, str] = {}
"""Each known secret -> what is stored in its place. Longer secrets come first, because they may contain others."""
_initial: dict[str, str] = {}
"""The values from before training, which a restarted process has too, by the names that placeholders may have."""
_by_name: dict[str, str] = {}
"""The same with the latest secrets of the stateful objects."""
_spellings: tuple[str, ...] = ()
"""The known secrets as they are, as `repr`, JSON and URLs escape them, and the lines of those that have several."""

on_new_secret: list[Callable[[str], None]] = []
"""Functions that are called with each secret when it becomes known."""


def is_secret(name: str, value: object, is_initial: bool = True) -> bool:
    """Return whether a value is a secret.

    Args:
        name: Its name, such as `$HF_TOKEN`, `--api-key` or `config['password']`.
        value: Any value.
        is_initial: Whether it is from before training, so that a restarted process has a value of that name too.
    """
    if not (name and isinstance(value, str)):
        return False
    if not is_credential_setting(name, value):
        return bool(_TOKEN.fullmatch(value)) and not _is_ordinary(value)
    if not _is_ordinary(value):
        return True
    if not is_initial or re.fullmatch(r"-?\d+\.\d+", value):
        return False
    if _PASSWORD.search(_credential_name(name)) or (name.startswith(("$", "-")) and "/" not in value):
        return True
    is_path_or_number = "/" in value or "." in value or value[0].isdigit()
    return not (is_path_or_number or _is_words(value.rstrip("0123456789_-")))  # otherwise it may be a passphrase


def is_credential_setting(name: str, value: object) -> bool:
    """Return whether a value's name keeps it out of a run's identity, even if it looks ordinary.

    Stored fingerprints and hashes of commands depend on this rule, so it can't change.
    """
    if not isinstance(value, str) or len(value) < MIN_LENGTH or not (word := _credential_name(name)):
        return False
    if word in ("token", "secret") and _WORD_LIKE.fullmatch(value):
        return False
    if word.endswith(("token", "tokens")) and value.startswith(("<", "[")):  # such as a `bot_token` for a chat template
        return False
    is_key_file = value.startswith("/") and os.path.exists(value)  # noqa: PTH110  (`Path` raises for some texts)
    return not (is_key_file or has_placeholder(value))


def may_hold_secret(name: str, value: str) -> bool:
    """Return whether a string's name matters to `remember` or `conceal`."""
    return is_credential_setting(name, value) or bool(_secret_parts(value))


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


def _is_ordinary(text: str) -> bool:
    """Return whether a text consists of words, numbers and paths, as opposed to looking random."""
    if re.search(r"[!@#$^&*]\w", text) or _HEXADECIMAL.fullmatch(text):
        return False
    is_path = "/" in text and ":" not in text  # which may have a hash, whereas Base64 has both cases
    parts = re.findall(r"[A-Za-z0-9]+", text)
    return all(_ORDINARY_PART.fullmatch(part) or (is_path and part.islower()) for part in parts)


def _is_secret_form(match: re.Match[str]) -> bool:
    return match.lastgroup not in ("token", "argument") or not _is_ordinary(match[match.lastindex or 0])


def _secret_parts(value: str) -> list[str]:
    """Return the secrets of well-known forms in a value, such as a URL's password. Samples of text aren't searched."""
    if len(value) < 2 * MIN_LENGTH or " " in value:
        return []
    parts = (match[match.lastindex or 0] for match in _FORMS.finditer(value) if _is_secret_form(match))
    return [part for part in parts if len(part) >= MIN_LENGTH and not _is_words(part)]


# Finding secrets ---------------------------------------------------------------------------------


def remember(name: str, value: object, is_initial: bool = True) -> None:
    """Take note of the secrets in a value. For the arguments, see `is_secret`."""
    if not isinstance(value, str):
        return
    if is_initial and is_credential_setting(name, value):  # 0.6.0 stored placeholders for ordinary values too
        _by_name[name] = _initial[name] = value
    if is_secret(name, value, is_initial):
        _add_named(name, value, is_initial)
    elif is_initial:
        for number, part in enumerate(_secret_parts(value)):
            _add_named(f"{name}#{number}", part, is_initial)


def _add_named(name: str, secret: str, is_initial: bool) -> None:
    if is_initial:
        _by_name[name] = _initial[name] = secret
    if not _contains_known(secret):
        add_secret(secret, f"<secret:{name}>" if name in _by_name else HIDDEN)


def _contains_known(value: str) -> bool:
    """Return whether a value is made of a known secret, as `Bearer …` is."""
    return any(secret in value and not _is_words(secret) for secret in _placeholders)


def remember_address(url: str) -> None:
    """Take note of a URL that grants access, such as a webhook's, and of its random parts, which errors quote alone."""
    location = url.partition("://")[2].rstrip("/")
    parts = [part for part in re.split(r"[/?&=@]", location) if len(part) >= MIN_LENGTH and not _is_ordinary(part)]
    for secret in [url, *parts] if "/" in location else parts:  # a bare host may serve the store too
        add_secret(secret)


def add_secret(secret: str, placeholder: str = HIDDEN) -> None:
    """Have a string removed from all texts from now on."""
    global _placeholders, _spellings  # they are replaced, because other threads may be iterating over them
    if secret in _placeholders or len(_placeholders) >= MAX_SECRETS:
        return
    known = _placeholders | {secret: placeholder}
    spellings = {*_spellings, secret, repr(secret)[1:-1], json.dumps(secret)[1:-1], quote(os.fsencode(secret), safe="")}
    lines = (line.strip(_STRAY) for line in secret.splitlines())  # logs are redacted line by line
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
    """Return whether a text contains a secret that is known, or that has a well-known form."""
    return redact(text) != text


def redact(text: str, keeps_words: bool = False) -> str:
    """Return a text with `HIDDEN` in place of each secret, optionally except the known ones that are ordinary words."""
    return _FORMS.sub(_hide_form, _hide(text, _spellings, keeps_words))


def _hide(text: str, spellings: Sequence[str], keeps_words: bool) -> str:
    for spelling in spellings:
        if spelling in text and not (keeps_words and _is_words(spelling)):
            text = text.replace(spelling, HIDDEN)
    return text


def _hide_form(match: re.Match[str]) -> str:
    start, end = (position - match.start() for position in match.span(match.lastindex or 0))
    return f"{match[0][:start]}{HIDDEN}{match[0][end:]}" if _is_secret_form(match) else match[0]


def redact_message(text: str) -> str:
    """Like `redact`, but look at the process's environment and arguments first."""
    remember_process()
    return redact(text)


def excerpt(text: object, max_chars: int) -> str:
    """Return the beginning of a text or an error as one line. Secrets go first, because no part is recognized later."""
    remember_process()
    return " ".join(redact_output(str(text)).split())[:max_chars]


def redact_setting(text: str, is_credential: bool) -> str:
    """Return a setting as a run's identity has it, given the result of `is_credential_setting`."""
    ordinary = [value for value in [*_initial.values()] if not _contains_known(value)]
    spellings = sorted({*_spellings, *ordinary}, key=lambda each: (-len(each), each))
    return _FORMS.sub(_hide_form, _hide(text, spellings, keeps_words=not is_credential))


def redact_arguments(args: Sequence[str]) -> list[str]:
    """Return a command without its secrets, so that it identifies a run whichever ones it has."""
    remember_process()
    remember_arguments(args)
    return [
        redact_setting(arg, any(is_credential_setting(name, value) for name, value in readings))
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
    text = redact(text)  # first, because an assignment may match only the beginning of a known secret
    for name, quoted, unquoted in _ASSIGNMENT.findall(text):
        if is_secret(name.lstrip("-"), quoted or unquoted):
            text = text.replace(quoted or unquoted, HIDDEN)
    return text


def mask(text: str) -> str:
    """Return a file's text with `HIDDEN` in place of each known secret and token, padded to as many bytes.

    This is stricter than `redact_output`, because a result may have words, numbers and addresses that look secret.
    """

    def masked(secret: str) -> str:
        return HIDDEN.ljust(len(secret.encode(errors="surrogateescape")), "*")

    def mask_token(match: re.Match[str]) -> str:
        return masked(match[0]) if match.lastgroup == "token" and _is_secret_form(match) else match[0]

    def mask_assignment(match: re.Match[str]) -> str:
        name, value = match[1], match[2]
        return match[0].removesuffix(value) + masked(value) if has_credential_name(name) else match[0]

    for spelling in _spellings:
        if spelling not in text or len(spelling) < MIN_LENGTH:
            continue
        if _is_words(spelling) or spelling.isdigit():
            text = re.sub(rf"""(?<![\w-])([\w-]+)["']?[=: ]+["']?({re.escape(spelling)})""", mask_assignment, text)
        else:
            text = text.replace(spelling, masked(spelling))
    if not _TOKEN.search(text):  # which is much faster
        return text
    return _FORMS.sub(mask_token, text)


def describe_stray_characters(value: str) -> str:
    """Return what pasting or a Windows editor has left around a token or a URL, such as "ends with a space", or ""."""
    names = {" ": "a space", "\t": "a tab", "\r": "a carriage return", "\n": "a line break"}
    for verb, character in (("begins", value[:1]), ("ends", value[-1:])):
        if character and character in _STRAY:
            return f"{verb} with {names.get(character, 'a quotation mark')}"
    return ""


# Stored values -----------------------------------------------------------------------------------


def conceal(text: str, name: str = "", is_initial: bool = False) -> str:
    """Return a string with a placeholder for each secret. For the other arguments, see `is_secret`."""
    if len(text) < MIN_LENGTH:
        return text
    remember(name, text, is_initial)
    for secret, placeholder in _placeholders.items():
        if secret in text and (is_credential_setting(name, text) or not (_is_words(secret) or secret.isdigit())):
            text = text.replace(secret, placeholder)
    return HIDDEN if is_secret(name, text, is_initial) else text


def leave_to_process(text: str, path: str, concealed: str) -> str:
    """Return what to store for a concealed string, so that a process that loads it keeps its own secret at that path.

    A copy of another name's secret keeps that name's placeholder, which a process can fill in without having the path.
    """
    name = path.replace("<", "").replace(">", "")
    own = f"<secret:{name}>"
    if may_hold_secret(name, text) and (concealed in (HIDDEN, own) or _by_name.get(name) == text):
        _by_name[name] = text
        return own
    return concealed


def reveal(text: str) -> str:
    """Return a stored string with this process's secrets. A placeholder for which it has none stays."""
    if "<secret:" not in text:
        return text
    remember_process()
    return _fill_in(text, _by_name)


def _fill_in(text: str, secrets: Mapping[str, str]) -> str:
    return _PLACEHOLDER.sub(lambda match: secrets.get(match[1], match[0]), text)


def is_withheld(text: str, concealed: str) -> bool:
    """Return whether a restarted process with the same initial secrets wouldn't get a concealed string back."""
    return _fill_in(concealed, _initial) != text


def lacks_secret(value: object) -> bool:
    """Return whether a loaded value is a string whose secret this process couldn't fill in."""
    return isinstance(value, str) and (value == HIDDEN or ("<secret:" in value and has_placeholder(value)))


def has_placeholder(text: str) -> bool:
    """Return whether a string has a placeholder, with or without a name."""
    return HIDDEN in text or bool(_PLACEHOLDER.search(text))
