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
from outlast.launch.command_line.help_text import SET_BY_LAUNCHER
from outlast.trainer.config.sections import Config

_OMITTED = (*IGNORED_SETTINGS, *SET_BY_LAUNCHER)
_HEAD = """# Settings

These are the settings of a script's launch. `outlast config --print` also shows those that the launcher sets itself,
and those that only the built-in trainer has, such as its model, data and optimizer.

Every setting is a TOML key in its section, and a flag of the same name: `interval` in `[checkpoint]` is
`--checkpoint.interval=500`. [Flags override the file](operations.md#which-value-wins).

The **fingerprint** column marks the settings that affect the trained weights. All replica groups of a run must agree
on them, and resuming with a different value is rejected unless `checkpoint.allow_change` lists the setting.
A script's fingerprint also has `training.threads`, and [entries of its own](state.md#the-fingerprint).
"""


def render_reference() -> str:
    """Return the reference as Markdown, with one table per section."""
    default = Config()
    out = [_HEAD]
    for section in dataclasses.fields(default):
        part = getattr(default, section.name)
        fields = [f for f in dataclasses.fields(part) if f"{section.name}.{f.name}" not in _OMITTED]
        if not fields:
            continue
        hints = typing.get_type_hints(type(part))
        descriptions = field_descriptions(type(part))
        out += [f"## [{section.name}]", "", inspect.getdoc(type(part)) or "", ""]
        out += ["| setting | values | default | fingerprint | description |", "|---|---|---|---|---|"]
        for f in fields:
            value = getattr(part, f.name)
            shown = "" if value is None else f"`{toml_value(value)}`"
            fingerprinted = "yes" if f.metadata.get("trajectory") else ""
            cells = [f"`{f.name}`", _describe_type(hints[f.name]), shown, fingerprinted, descriptions.get(f.name, "")]
            out.append("| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |")
        out.append("")
    return "\n".join(out)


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
