"""Detection of Hugging Face Hub model ids in settings that also accept paths. Imports no torch."""

import re
from pathlib import Path

from outlast.config.store_urls import absolute_location

_HUB_ID = re.compile(r"(?:[\w-][\w.-]*/)?[\w-][\w.-]*(?:@[\w./-]+)?")


def is_hub_id(given: str | Path) -> bool:
    """Return whether a value is a Hub id (`distilbert/distilgpt2`, `NAME@REVISION`) and not an existing path."""
    text = str(given)
    return bool(_HUB_ID.fullmatch(text)) and not text.endswith((".json", ".toml")) and not Path(text).exists()


def absolute_or_hub_id(given: str) -> str:
    """Make a path absolute, but keep a Hub id that is pinned to a revision (see `outlast.trainer.hf_hub`)."""
    return given if "@" in given and is_hub_id(given) else absolute_location(given)
