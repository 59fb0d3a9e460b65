"""The code and commands of the manual's pages, for tests that run them."""

import re

from paths import ROOT


def page_text(name: str) -> str:
    """Return the text of a page, whichever folder it is in."""
    (file,) = (ROOT / "docs").rglob(f"{name}.md")
    return file.read_text()


def code_block(page: str, marker: str) -> str:
    """Return the first fenced block of a page that contains `marker`."""
    blocks = re.findall(r"^```\w+\n(.*?)^```", page_text(page), re.DOTALL | re.MULTILINE)
    return next(block for block in blocks if marker in block)


def command(page: str, marker: str) -> str:
    """Return the first command of a page that contains `marker`, as one line without its comment or `-- ARGS`."""
    lines = code_block(page, marker).replace("\\\n", "").splitlines()
    return next(line for line in lines if marker in line).partition(" #")[0].strip().removesuffix(" -- ARGS")
