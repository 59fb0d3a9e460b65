"""The newest tested releases of the libraries whose private names outlast uses."""

import re
from functools import cache

from outlast.utils.messages.log import logger
from outlast.utils.messages.startup_notices import StartupNotice

NEWEST_TESTED = {"torch": "2.16", "lightning": "2.6", "transformers": "5.27", "trl": "1.21", "torchtitan": "0.5"}
"""Raise these once `scripts/newest`, or for torchtitan `scripts/check --full`, passes with a newer release."""


@cache
def warn_if_untested(library: str, version: str) -> None:
    """Warn, once per process, if a library's major or minor version is newer than any that was tested."""
    tested = NEWEST_TESTED[library]
    if release_numbers(version)[:2] > release_numbers(tested):
        message = (
            f"warning: outlast was tested with {library} up to {tested}, but {version} is installed: compare a short "
            f"run with one without outlast, or run `pip install '{library}=={tested}.*'`"
        )
        logger.warning(StartupNotice("untested_version", message))


def release_numbers(version: str) -> list[int]:
    """Return the numbers in a version, by which releases are ordered."""
    return [int(number) for number in re.findall(r"\d+", version)]
