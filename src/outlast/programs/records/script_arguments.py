"""Comparison of a script's arguments with those that began its run. Imports no torch.

    STORE/arguments.json    or in the run directory, without a store: a salt, and each option's name -> a hash

Known secrets don't count. Arguments may hold others, so the hashes are salted, slow and short, and only names of the
form `--name` are stored.
"""

import hashlib
import json
import re
import secrets
from collections.abc import Mapping, Sequence
from typing import Any

from outlast.core.store.client.remote_fs import RemoteFS
from outlast.utils.background import run_briefly
from outlast.utils.files import bounded_json
from outlast.utils.messages.credentials import redact_arguments
from outlast.utils.messages.log import logger
from outlast.utils.messages.startup_notices import StartupNotice

NAME = "arguments.json"
_POSITIONAL = "the positional arguments"
"""The name under which the words that follow no option are stored."""
_OPTION = re.compile(r"(--[a-z][\w.-]*|-[a-zA-Z])(?:=|$)")


def hash_arguments(args: Sequence[str], salt: str) -> dict[str, str]:
    """Return each option's name -> a hash of the words up to the next option. `--name=value` ends at its value."""
    words = dict[str, list[str]]()
    name = _POSITIONAL
    for arg in args:
        if option := _OPTION.match(arg):
            name = option[1]
            words.setdefault(name, []).append(name)
            if option[0].endswith("="):
                words[name].append(arg[option.end() :])
                name = _POSITIONAL
        else:
            words.setdefault(name, []).append(arg)
    return {n: hashlib.pbkdf2_hmac("sha256", ascii(w).encode(), salt.encode(), 5000, 4).hex() for n, w in words.items()}


def describe_arguments(args: Sequence[str]) -> dict[str, Any]:
    """Return what may be stored of a script's arguments: a new salt, and the options' hashes."""
    salt = secrets.token_hex(16)
    return {"salt": salt, "hashes": hash_arguments(redact_arguments(args), salt)}


def differing_arguments(args: Sequence[str], stored: Mapping[str, Any]) -> list[str]:
    """Return the options in which a script's arguments differ from a result of `describe_arguments`."""
    old: Mapping[str, str] = dict(stored["hashes"])
    new = hash_arguments(redact_arguments(args), str(stored["salt"]))
    return sorted(n[:60] for n in old.keys() | new.keys() if old.get(n) != new.get(n))


def warn_of_other_arguments(address: str, args: Sequence[str], step: int, is_meant: bool) -> None:
    """Warn if a job resumes a run at a step with other arguments. If they are meant, only name and record them."""
    changed = run_briefly(lambda: changed_arguments(address, args, not step, is_meant))
    if changed and is_meant:
        logger.info(f"notice: the run continues, although the script's arguments have changed in {', '.join(changed)}")
    elif changed:
        message = (
            f"warning: the script's arguments differ from the run's in {', '.join(changed)}, but this job continues "
            f"the run in {address} with the weights of its step {step}; to train another model, give it another store "
            "or run directory"
        )
        logger.warning(StartupNotice("other_arguments", message))


def changed_arguments(address: str, args: Sequence[str], is_new: bool, replaces: bool) -> list[str]:
    """Return the options that differ from the stored ones, and store these if there are none. Driver errors propagate.

    Args:
        address: The store or run directory.
        args: The script's arguments.
        is_new: Whether nothing has been trained, so that the stored options don't count.
        replaces: Whether to store these options in any case.
    """
    remote = RemoteFS(address)
    changed = list[str]()
    try:
        changed = differing_arguments(args, bounded_json.loads(remote.read(NAME, bounded_json.MAX_BYTES)))
    except (FileNotFoundError, ValueError, KeyError, TypeError):
        is_new = True
    if is_new or replaces:
        remote.publish(NAME, json.dumps(describe_arguments(args)).encode())
    return [] if is_new else changed
