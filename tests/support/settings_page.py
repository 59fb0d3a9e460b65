"""Generator of the configuration reference, docs/reference/config.md, from the field docstrings. Imports no torch.

python tests/support/settings_page.py docs/reference/config.md
"""

import dataclasses
import inspect
import sys
import typing
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

from outlast.config.field_metadata import union_members
from outlast.config.sources.script_settings import IGNORED_SETTINGS
from outlast.config.toml_writer import field_descriptions, toml_value
from outlast.trainer.config.sections import Config

_HEAD = """# Settings

Every setting is a TOML key in its section, and a flag of the same name: `steps` in `[training]` is
`--training.steps=500`. [Flags override the file](operations.md#which-value-wins).
`outlast config FILE` validates a file or a run directory, and with
`--print` shows all of its settings with their descriptions.

The **fingerprint** column marks the settings that affect the trained weights. All replica groups of a run must agree
on them, and resuming with a different value is rejected unless `checkpoint.allow_change` lists the setting.
A script's fingerprint also has `training.threads`, and [entries of its own](scripts.md#resume-with-a-changed-script).

This page is generated from the docstrings of the settings by
`python tests/support/settings_page.py docs/reference/config.md`.
"""


def render_reference() -> str:
    """Return the reference as Markdown, with one table per section."""
    default = Config()
    out = [_HEAD]
    for section in dataclasses.fields(default):
        part = getattr(default, section.name)
        hints = typing.get_type_hints(type(part))
        descriptions = field_descriptions(type(part))
        out += [f"## [{section.name}]", "", inspect.getdoc(type(part)) or "", ""]
        if scope := _describe_scope(section.name, [f.name for f in dataclasses.fields(part)]):
            out += [scope, ""]
        out += ["| setting | values | default | fingerprint | description |", "|---|---|---|---|---|"]
        for f in dataclasses.fields(part):
            value = getattr(part, f.name)
            shown = "" if value is None else f"`{toml_value(value)}`"
            fingerprinted = "yes" if f.metadata.get("trajectory") else ""
            cells = [f"`{f.name}`", _describe_type(hints[f.name]), shown, fingerprinted, descriptions.get(f.name, "")]
            out.append("| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |")
        out.append("")
    return "\n".join(out)


def _describe_scope(section: str, keys: Sequence[str]) -> str:
    """Return a sentence that says which of a section's settings a script ignores, or "" if there are none."""
    ignored = [f"`{key}`" for key in keys if f"{section}.{key}" in IGNORED_SETTINGS]
    if len(ignored) == len(keys):
        return "Only the built-in trainer uses this section."
    return f"Only the built-in trainer uses {', '.join(ignored)}." if ignored else ""


def _describe_type(kind: Any) -> str:
    names = {bool: "true, false", int: "integer", float: "number", str: "string", type(None): ""}
    words = []
    for k in union_members(kind):
        if typing.get_origin(k) is Literal:
            words.append(", ".join(f"`{toml_value(v)}`" for v in typing.get_args(k)))
        else:
            words.append(names.get(k, "list of strings"))
    return " or ".join(filter(None, words))


def main(args: Sequence[str]) -> int:
    """Write the reference to a file."""
    Path(args[0]).write_text(render_reference())
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
