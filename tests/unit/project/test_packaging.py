"""Dependencies have lower bounds and pins, and the install commands work as typed."""

import ast
import re
import sys
import tomllib

from manual import minimal_requirements
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version
from paths import ROOT
from pins import PINS, parse_pins

from outlast.utils.libraries import FIRST_UNSUPPORTED, OLDEST_TESTED

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS: dict[str, list[str]] = PROJECT["optional-dependencies"]
BASE = [Requirement(line) for line in PROJECT["dependencies"]]
OPTIONAL = [Requirement(line) for extra, lines in EXTRAS.items() if extra != "dev" for line in lines]
RUNTIME = [requirement for requirement in (*BASE, *OPTIONAL) if requirement.name != "outlast"]
SOURCES = [
    file for file in (ROOT / "src/outlast").rglob("*.py") if not file.is_relative_to(ROOT / "src/outlast/examples")
]


def lower_bound(requirement: Requirement) -> str | None:
    """Return the oldest release that either the installer or `require_library` accepts."""
    declared = (clause.version for clause in requirement.specifier if clause.operator == ">=")
    return next(declared, OLDEST_TESTED.get(requirement.name))


def test_every_dependency_has_a_lower_bound_and_a_pin_that_satisfies_it() -> None:
    assert [r.name for r in RUNTIME if not lower_bound(r)] == ["absl-py"]  # any that grain accepts
    pins = parse_pins((ROOT / "scripts/titan-0.3.txt").read_text()) | PINS
    assert not [r.name for r in RUNTIME if pins[canonicalize_name(r.name)] not in r.specifier]
    assert not [
        name for name, oldest in OLDEST_TESTED.items() if Version(pins[canonicalize_name(name)]) < Version(oldest)
    ]


def test_only_the_minimal_installation_has_lower_bounds_that_move_a_users_versions() -> None:
    minimal = [*map(Requirement, minimal_requirements())]
    assert minimal == [r for r in BASE if r.name not in (*OLDEST_TESTED, "absl-py")]
    others = {r.name: str(r.specifier) for r in BASE if r not in minimal and r.specifier}
    assert others == {name: f"<{version}" for name, version in FIRST_UNSUPPORTED.items()}


def test_imported_packages_are_declared_and_torchft_is_not_among_them() -> None:
    modules: set[str] = set()
    for node in (node for file in SOURCES for node in ast.walk(ast.parse(file.read_text()))):
        if isinstance(node, ast.Import):
            modules |= {alias.name.partition(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            modules.add(node.module.partition(".")[0])
    assert "torchft" not in modules
    modules -= {
        *sys.stdlib_module_names,
        "outlast",
        "triton",
        "lightning_utilities",
        "torchmetrics",
        "requests",
    }  # torch, Lightning and TRL's vLLM client bring theirs
    packages = {"absl": "absl-py", "google": "protobuf", "grpc": "grpcio"}
    assert not {packages.get(module, module) for module in modules} - {r.name for r in RUNTIME}


def test_install_commands_work_as_typed() -> None:
    """outlast is not on PyPI, so its name or a placeholder URL installs nothing, or somebody else's package."""
    patterns = ("*.md", "*.sh", "docs/**/*.md", "examples/**/*.md", "examples/**/*.py", "configs/*", "deploy/*")
    files = [*SOURCES, *(file for pattern in patterns for file in ROOT.glob(pattern) if file.is_file())]
    commands = [
        (file.name, command)
        for file in files
        for command in re.findall(r"pip3? install ([^`#\n]*)", file.read_text().replace("\\\n", " "))
    ]
    assert len(commands) > 10
    for name, command in commands:
        assert not re.search(r"""(^|[\s"'])outlast\b|git\+|\bURL\b""", command), (name, command)
        for quote, extras in re.findall(r"""(["']?)\.\[([^]]*)\]""", command):
            assert quote, f"zsh expands unquoted brackets: {name}: {command}"
            assert set(extras.split(",")) <= EXTRAS.keys(), (name, command)
