"""Dependencies have lower bounds and pins, and the install commands work as typed."""

import ast
import re
import sys
import tomllib

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from paths import ROOT
from pins import PINS, parse_pins

from outlast.utils.libraries import NEWEST_PYTHON, OPTIONAL_LIBRARIES

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS: dict[str, list[str]] = PROJECT["optional-dependencies"]
BASE = [Requirement(line) for line in PROJECT["dependencies"]]
OPTIONAL = [Requirement(line) for extra, lines in EXTRAS.items() if extra != "dev" for line in lines]
RUNTIME = [requirement for requirement in (*BASE, *OPTIONAL) if requirement.name != "outlast"]
SOURCES = [
    file for file in (ROOT / "src/outlast").rglob("*.py") if not file.is_relative_to(ROOT / "src/outlast/examples")
]


def lower_bound(requirement: Requirement) -> str | None:
    """Return the oldest release that a requirement accepts."""
    return next((clause.version for clause in requirement.specifier if clause.operator == ">="), None)


def test_every_dependency_has_a_lower_bound_and_a_pin_that_satisfies_it() -> None:
    assert not [r.name for r in RUNTIME if not lower_bound(r)]
    pins = parse_pins((ROOT / "scripts/titan-0.3.txt").read_text()) | PINS
    assert not [r.name for r in RUNTIME if pins[canonicalize_name(r.name)] not in r.specifier]


def test_the_checks_on_first_use_have_the_extras_and_their_bounds() -> None:
    declared = {(extra, Requirement(line.partition(";")[0])) for extra in ("trainer", "plot") for line in EXTRAS[extra]}
    checked = {("trainer", Requirement("absl-py>=1"))}  # grain brings it
    for name, library in OPTIONAL_LIBRARIES.items():
        upper_bound = f",<{library.first_unsupported}" if library.first_unsupported else ""
        checked.add((library.extra, Requirement(f"{name}>={library.oldest}{upper_bound}")))
    assert checked == declared
    assert not OPTIONAL_LIBRARIES.keys() & {r.name for r in BASE}


def test_an_extra_omits_a_library_on_the_pythons_for_which_its_remedy_names_another() -> None:
    markers = {r.name: r.marker for r in RUNTIME if r.marker and r not in map(Requirement, EXTRAS["torchft"])}
    assert markers.keys() == NEWEST_PYTHON.keys()
    for name, (major, minor) in NEWEST_PYTHON.items():
        assert markers[name].evaluate({"python_version": f"{major}.{minor}"})
        assert not markers[name].evaluate({"python_version": f"{major}.{minor + 1}"})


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
            assert set(extras.split(",")) <= {*EXTRAS, "{extra}"}, (name, command)  # see `extra_remedy`
