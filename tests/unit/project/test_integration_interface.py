"""The integrations use the core through `IntegrationRun` and other public names."""

import ast
from collections.abc import Iterator
from pathlib import Path

import outlast

SOURCE = Path(outlast.__file__).parent
INTERFACE = SOURCE / "frameworks/interface.py"
CORE = ("programs/api", "frameworks", "core/engine", "programs/state/tracking")
"""The packages whose objects an integration can reach from a run."""
HIDDEN = (
    "outlast.core.engine",
    "outlast.core.replication",
    "outlast.core.semisync",
    "outlast.programs.api.state.workload",
    "outlast.programs.api.steps.step_",
)
FOREIGN = {"_results", "_version"}
"""The private names of frameworks and of torch that the core uses too, for something else."""


def files(*packages: str) -> set[Path]:
    return {file for package in packages for file in (SOURCE / package).rglob("*.py")}


INTEGRATIONS = files("hf", "lightning", "titan", "frameworks") - files("frameworks/evaluation") - {INTERFACE}


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.endswith("__")


def defined_members(tree: ast.AST) -> Iterator[str]:
    for node in (node for cls in ast.walk(tree) if isinstance(cls, ast.ClassDef) for node in ast.walk(cls)):
        match node:
            case ast.FunctionDef(name) | ast.Attribute(_, name, ast.Store()) | ast.AnnAssign(ast.Name(name)):
                yield name
            case _:
                pass


def violations(source: str, private: set[str]) -> Iterator[str]:
    """Yield the uses of private members of other objects than `self`, and the imports of what the interface hides."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(owner, name) | ast.Call(
                ast.Name("getattr" | "setattr"), [owner, ast.Constant(name), *_]
            ):
                if name in private and ast.unparse(owner) not in ("self", "super()"):
                    yield ast.unparse(node)
            case ast.ImportFrom(str(module), names) if module.startswith("outlast"):
                if module.startswith(HIDDEN) or any(is_private(each.name) for each in names):
                    yield ast.unparse(node)
            case _:
                pass


def private_members() -> set[str]:
    trees = (ast.parse(file.read_text()) for file in files(*CORE) - INTEGRATIONS)
    return {name for tree in trees for name in defined_members(tree) if is_private(name)} - FOREIGN


def test_every_kind_of_access_is_found() -> None:
    lines = ["self._run._engine.log", "alias = step; alias._loop", "getattr(run, '_ranks')", "microbatch._scale"]
    lines += ["from outlast.core.engine.engine import Engine", "from outlast.programs.api.run import _process_config"]
    assert len([*violations("\n".join([*lines, "self._loop"]), private_members())]) == len(lines)


def test_no_integration_uses_a_private_member_of_the_core() -> None:
    private = private_members()
    assert len(INTEGRATIONS) > 50
    assert not [f"{file}: {use}" for file in sorted(INTEGRATIONS) for use in violations(file.read_text(), private)]
