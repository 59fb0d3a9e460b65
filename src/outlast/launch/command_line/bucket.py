"""What `--bucket` adds to `outlast launch`: a default run directory, and the run's settings from the bucket."""

import hashlib
import re
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from outlast.config import DEFAULT_TRAINER, Settings, host_and_port, job_token
from outlast.config.sources.parser import text_candidates
from outlast.config.sources.precedence import Candidate, Decision, Origin, decide
from outlast.config.sources.setting_types import types_of
from outlast.config.store_urls import absolute_location, check_store, is_same_location
from outlast.config.toml_writer import toml_value
from outlast.core.events import last_commit
from outlast.core.store.shared_settings import (
    NAME,
    SCRIPT,
    SharedSettings,
    read_settings,
    settings_to_share,
    write_settings,
)
from outlast.errors import ConfigError
from outlast.launch.command_line.front_end import LauncherFrontEnd
from outlast.utils.host.sockets import is_loopback
from outlast.utils.messages.log import logger

_MAX_NAME = 200


def default_run_dir(given: Decision) -> str:
    """Return a run directory that is named after the bucket in which hosts meet, so that the same command resumes.

    That is `--bucket`, or for a run on several hosts the checkpoint store. Without one, return "".
    """
    store = given.get("checkpoint.store")
    suffix = ""
    if not (bucket := given.get("bucket")):
        if not (store and (given.get("with_others") or given.get("ray") or given.get("nodes_per_group", 1) != 1)):
            return ""
        bucket = str(store).rstrip("/")
        suffix = f"-{hashlib.sha256(bucket.encode()).hexdigest()[:6]}"  # different stores may have the same name
    name = re.sub(r"\W+", "-", bucket.rpartition("://")[2], flags=re.ASCII).strip("-")
    return str(Path("runs", (name[-_MAX_NAME:] or "run") + suffix))


def bucket_candidates(others: Sequence[Candidate], file: str | None, front_end: LauncherFrontEnd) -> list[Candidate]:
    """Return the settings that a launch takes from its bucket, if it has one.

    Args:
        others: The candidates of the launch's other sources.
        file: The site's config file. Without one, the settings of the run in the bucket apply.
        front_end: The kind of program that is launched.

    Raises:
        UserError: The options don't suit a bucket, or the bucket has another run or can't be read.
    """
    given = decide(others)
    bucket = given.get("fault_tolerance.bucket")
    lighthouse = given.get("lighthouse")
    if given.get("bucket") and not lighthouse:
        raise ConfigError(
            "--bucket needs --lighthouse: give the address of the `outlast lighthouse` that all sites use"
        )
    if not (lighthouse and bucket):
        return []
    check_store("--bucket", bucket)
    _check_lighthouse(lighthouse if "://" in lighthouse else f"http://{lighthouse}")
    texts = dict[str, str]()
    if shared := read_settings(bucket):
        _check_program(bucket, shared, front_end.name)
        if unknown := sorted(shared.values.keys() - front_end.shared_defaults.keys()):
            raise ConfigError(
                f"{bucket}/{NAME} sets {unknown[0]}, which this version of outlast doesn't take from a bucket: install "
                "the same version at all sites"
            )
        if file is None:
            texts = {key: _flag_value(value) for key, value in shared.values.items()}
            front_end.check_shared(bucket, shared, given)
            logger.info(f"outlast launch: joining the run in {bucket}, with its settings")
    method = "fault_tolerance.semi_sync_method"
    if not (texts.get(method) or given.get(method)):
        found = f"{file} sets no {method}" if file else f"{bucket} doesn't exist or has no run to join"
        raise ConfigError(
            f"{found}: a bucket needs semi-synchronous training, so start the first site with its settings and "
            f"--{method}=diloco or sparseloco"
        )
    moved = _move_store(others, bucket) if given.get("bucket") else []
    return [*moved, *text_candidates(texts, types_of(front_end.settings_class), Origin.BUCKET)]


def _move_store(candidates: Sequence[Candidate], bucket: str) -> list[Candidate]:
    """Announce that a stored run moves to another bucket. If its store was the old one, return that as moved too."""
    stored = {each.key: each.value for each in candidates if each.origin is Origin.STORED}
    if not (previous := stored.get("fault_tolerance.bucket")) or is_same_location(previous, bucket):
        return []
    logger.info(f"outlast launch: this directory's run moves from {previous} to {bucket}")
    return [Candidate("checkpoint.store", bucket, Origin.STORED)] if stored.get("checkpoint.store") == previous else []


def _flag_value(value: Any) -> str:
    return value if isinstance(value, str) else toml_value(tuple(value) if isinstance(value, list) else value)


def _check_lighthouse(url: str) -> None:
    if is_loopback(host_and_port(url)[0]):
        return
    if not job_token():
        raise ConfigError(
            "OUTLAST_TOKEN is not set: it admits this site to the run and authenticates the objects in the bucket; set "
            "the same secret at all sites"
        )
    if not url.startswith("https://"):
        logger.warning(
            f"outlast launch: warning: the lighthouse at {url} has no TLS, so anyone who can read that traffic can "
            "disrupt the run; outside a private network, start it with --tls-cert and use https://"
        )


def _check_program(bucket: str, shared: SharedSettings, program: str) -> None:
    def describe(name: str) -> str:
        return {SCRIPT: "a script", DEFAULT_TRAINER: "the built-in trainer"}.get(name, f"--trainer {name}")

    if shared.program != program:
        raise ConfigError(
            f"the run in {bucket} trains with {describe(shared.program)}, but this command with {describe(program)}: "
            "code is never taken from a bucket, so name the same program as the first site, or use another --bucket"
        )


def share_settings(config: Settings, run_dir: Path, front_end: LauncherFrontEnd) -> None:
    """Leave the run's settings in its bucket for other sites, unless an earlier site has.

    A site replaces them if it resumes with `--allow-change`, or corrects its own start that trained nothing.

    Raises:
        UserError: The bucket can't be written, or has another run.
    """
    origin = f"{socket.gethostname()}:{run_dir}"
    write_settings(
        config.fault_tolerance.bucket,
        settings_to_share(config, front_end.shared_defaults, front_end.name, origin),
        lambda stored: bool(config.checkpoint.allow_change) or (stored.origin == origin and not last_commit(run_dir)),
    )


def shared_event_store(config: Settings, uses_store: bool = False) -> str:
    """Return the absolute address of the bucket in which the run's hosts meet, if it has their events, else ""."""
    bucket = config.checkpoint.store if uses_store else config.fault_tolerance.bucket
    return absolute_location(bucket) if bucket == config.checkpoint.store else ""
