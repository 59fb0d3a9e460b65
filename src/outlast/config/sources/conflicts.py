"""The lines that report explicit settings which others have overridden. Imports no torch."""

from collections import defaultdict

from outlast.config.sources.precedence import Candidate, Decision, Origin
from outlast.config.toml_writer import toml_value
from outlast.utils.messages.log import logger

_SOURCES = {
    Origin.BUCKET: "the bucket's settings",
    Origin.FILE: "the config file",
    Origin.ENVIRONMENT: "the environment",
    Origin.TORCHTITAN: "torchtitan's config",
    Origin.FLAG: "the command line",
    Origin.SCRIPT: "the script",
    Origin.LAUNCHER: "the launcher",
}


def log_conflicts(decision: Decision, has_launcher: bool) -> None:
    """Log a decision's warnings and notices. Without a launcher, also warn that nothing sends alerts."""
    command = "outlast launch" if has_launcher else "outlast"
    if decision.get("alerts.to") and not has_launcher:
        logger.warning(f"{command}: warning: ignoring alerts.to, because only `outlast launch` sends alerts")
    for line in conflict_warnings(decision):
        logger.warning(f"{command}: {line}")
    for line in conflict_notices(decision):
        logger.info(f"{command}: {line}")


def conflict_warnings(decision: Decision) -> list[str]:
    """Return a line for each flag that has no effect, and for each value that the script overrides."""
    return [
        f"warning: {_describe(decision.winners[loser.key])} overrides {_describe(loser)}"
        for loser in decision.overridden
        if _is_surprising(loser, decision)
    ]


def conflict_notices(decision: Decision) -> list[str]:
    """Return the other conflicts, as of flags with a file. The lines omit the values, which may be secret."""
    keys = defaultdict[tuple[Origin, Origin], list[str]](list)
    for loser in decision.overridden:
        if not _is_surprising(loser, decision):
            keys[decision.origin(loser.key), loser.origin].append(loser.key)
    return [
        f"{_SOURCES[winner]} overrides {', '.join(names)} in {_SOURCES[loser]}"
        for (winner, loser), names in keys.items()
    ]


def _is_surprising(loser: Candidate, decision: Decision) -> bool:
    return loser.origin is Origin.FLAG or decision.origin(loser.key) is Origin.SCRIPT


def _describe(candidate: Candidate) -> str:
    value = candidate.value if isinstance(candidate.value, str) else toml_value(candidate.value)
    if candidate.origin is Origin.LAUNCHER:
        return _SOURCES[Origin.LAUNCHER]
    if candidate.origin is Origin.FLAG:
        return candidate.spelling or f"--{candidate.key}={value}"
    return f"{candidate.spelling or f'{candidate.key} = {value}'} in {_SOURCES[candidate.origin]}"
