"""The versions in `constraints.txt`, which `scripts/check` installs."""

import re
from importlib.metadata import version

from packaging.utils import canonicalize_name
from paths import ROOT


def parse_pins(text: str) -> dict[str, str]:
    """Return the version of each package that a requirements file pins."""
    return {canonicalize_name(name): pin for name, pin in re.findall(r"^([\w.-]+)==([^\s;]+)", text, re.M)}


PINS = parse_pins((ROOT / "constraints.txt").read_text())


def has_pinned_versions(*packages: str) -> bool:
    """Return whether these packages are installed at their pinned versions, in any build."""
    return all(version(name).partition("+")[0] == PINS[name] for name in packages)
