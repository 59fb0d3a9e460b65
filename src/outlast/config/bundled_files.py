"""Lookup of the configs and documentation pages that ship with outlast. Imports no torch."""

import difflib
from pathlib import Path

_PACKAGE_DIR = Path(__file__).parents[1]


def bundled_configs() -> dict[str, Path]:
    """Return the bundled config files by name. An example's config is named after its directory."""
    bundled = {file.stem: file for file in sorted((_PACKAGE_DIR / "configs").glob("*.toml"))}
    return bundled | {file.parent.name: file for file in sorted((_PACKAGE_DIR / "examples").glob("*/config.toml"))}


def resolve_config_file(given: str) -> str:
    """Resolve a `--config` value: an existing path takes precedence over the name of a bundled config."""
    return given if Path(given).exists() else str(bundled_configs().get(given, given))


def config_name(file: str | Path) -> str:
    """Return a config's name: the one that `--config` accepts if it is bundled, else the file's stem."""
    path = Path(file)
    return next((name for name, bundled in bundled_configs().items() if bundled.resolve() == path.resolve()), path.stem)


def missing_config_hint(missing: str | Path) -> str:
    """Return a hint for the error message about a missing config file."""
    path = Path(missing)
    known = bundled_configs()
    name = path.parent.name if path.name == "config.toml" else path.stem
    matches = [name] if name in known else difflib.get_close_matches(name, known, 1, 0.6)
    if matches:
        return f"did you mean --config {matches[0]}, which comes with outlast?"
    return f"pass the path of a TOML file, or the name of a bundled config: {', '.join(known)}"


def bundled_docs() -> dict[str, Path]:
    """Return the bundled documentation pages by name, and the changelog with its upgrade steps."""
    pages = {file.stem: file for file in sorted((_PACKAGE_DIR / "docs").rglob("*.md"))}
    return pages | {"changelog": _PACKAGE_DIR / "CHANGELOG.md"}
