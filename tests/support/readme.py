"""The README's example."""

import re

from paths import ROOT


def converted_loop() -> str:
    """Return the new side of the README's diff."""
    (diff,) = re.findall(r"```diff\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    return "".join(f"{line[1:]}\n" for line in diff.splitlines() if not line.startswith("-"))
