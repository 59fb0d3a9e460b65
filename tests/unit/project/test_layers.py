"""The package's layering: imports only point downwards, and model code doesn't depend on fault tolerance."""

import ast
import graphlib
import pkgutil
import re
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path

import pytest

import outlast
from outlast.config import trainer_entry_points

SOURCE = Path(outlast.__file__).parent
LAYERS = (
    ("utils.files.owner_death", "utils.files.own_writes"),
    ("utils.messages.plain_text", "utils.files.file_heartbeat", "utils.messages.credentials"),
    ("utils.files.atomic_fs",),
    ("errors",),
    ("utils",),
    ("__init__",),
    ("config",),
    ("core",),
    ("programs.records",),
    ("launch.outputs",),
    ("programs",),
    ("frameworks",),
    ("launch", "hf", "lightning", "titan"),
    ("launch.rank",),
    ("script", "torchrun", "audit"),
    ("tools",),
    ("trainer",),
    ("cli", "train"),
    ("ft",),
)
"""Packages and modules, lowest layer first. Each may import only itself and strictly lower layers.

A part of a package is listed where it belongs to another layer than the rest.
"""
LEVELS = {name: i for i, layer in enumerate(LAYERS) for name in layer}
LAZY_PUBLIC_IMPORTS = {
    ("outlast", f"outlast.{name}")
    for name in (
        "programs.api.run",
        "programs.api.training_run",
        "programs.api.step",
        "programs.api.epochs",
        "programs.data.indexed_loader",
        "programs.data.streams.fixed_shards",
        "utils.batch_multiplier",
    )
}
"""The imports behind `outlast.run`, `outlast.batches` and `outlast.shards`."""
ENTRY_POINT_IMPORTS = {("outlast.titan.train", "outlast.script")}
"""The drop-in for `torchtitan.train`, which nothing imports, is named after it and so lives in a lower package."""
SNAPSHOT_CLASSES = ("tracking.snapshot.Snapshot", "bulk_snapshot.BulkSnapshot")
DISTRIBUTED = ("outlast.core.replication", "outlast.core.semisync")
"""The packages that coordinate replica groups."""
HIDDEN_FROM_CORE = ("config.context.launch_context", "utils.user_program", "utils.user_sources")
"""The modules below the core that know the launch, or look at the user's program."""
INSPECTION = re.compile(
    r"_getframe|currentframe|\bf_back\b|\btb_frame\b|inspect\.stack|walk_stack|\bgc\.get_|__closure__"
)
PATCH = re.compile(r"\b(?:replaced|assigned|setattr)\(([\w.]+)|\.__class__ =")
PATCHED_BY_CORE = {
    *("Tensor", "nn.Parameter", "torch.autograd", "stage_class"),  # to observe gradients, and a pipeline's RNGs
    *("torch.backends.cudnn", "torch.utils.deterministic", "Autotuner", "module"),  # to select deterministic kernels
    "warnings",  # to learn of the others
}
"""The classes and modules of libraries whose attributes the core replaces. See docs/internals/patches.md."""


@cache
def sources() -> dict[Path, ast.Module]:
    """Return the syntax tree of each of the library's files."""
    skipped = ("configs", "docs", "examples")
    files = [file for file in SOURCE.rglob("*.py") if component(file) not in skipped]
    assert len(files) > 150
    return {file: ast.parse(file.read_text(encoding="utf-8")) for file in sorted(files)}


def component(file: Path) -> str:
    """Return the entry of `LAYERS` that a file belongs to, or else its top-level package or module."""
    parts = file.relative_to(SOURCE).with_suffix("").parts
    return next((name for depth in (3, 2) if (name := ".".join(parts[:depth])) in LEVELS), parts[0])


def imported_names(tree: ast.Module) -> Iterator[str]:
    """Yield the dotted name of every import: top-level, function-level, type-only, or dynamic with a literal name."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.module and node.level == 0, "relative imports aren't used"
            yield from (f"{node.module}.{alias.name}" for alias in node.names)
        elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith(("import_module", "__import__")):
            name = node.args[0] if node.args else node.keywords[0].value
            if isinstance(name, ast.Constant) and isinstance(name.value, str):
                yield name.value


@cache
def module_files() -> dict[str, Path]:
    """Return each module's file by its dotted name."""
    names = {".".join(("outlast", *file.relative_to(SOURCE).with_suffix("").parts)): file for file in sources()}
    return {name.removesuffix(".__init__"): file for name, file in names.items()}


@cache
def import_graph() -> dict[str, set[str]]:
    """Return the library modules that each module imports."""
    files, graph = module_files(), dict[str, set[str]]()
    for module, file in files.items():
        graph[module] = set()
        for name in imported_names(sources()[file]):
            if name.partition(".")[0] != "outlast":
                continue
            target = name if name in files else name.rpartition(".")[0]
            assert target in files, f"{module} imports {name}, which doesn't exist"
            if target != module and (module, target) not in LAZY_PUBLIC_IMPORTS | ENTRY_POINT_IMPORTS:
                graph[module].add(target)
    return graph


def test_every_kind_of_import_is_counted() -> None:
    source = """
import a
if TYPE_CHECKING:
    from b import c
async def f():
    import d
    importlib.import_module("e"), import_module(name="f"), import_module(variable)
"""
    assert sorted(imported_names(ast.parse(source))) == ["a", "b.c", "d", "e", "f"]


def test_only_the_effects_package_and_the_tracker_take_snapshots() -> None:
    """Other code uses a watch, so that whatever runs out of turn is undone by the same rules."""
    owners = ("outlast.programs.effects", "outlast.programs.state.tracking", "outlast.programs.state.unsaved_tensors")
    found = []
    for module, file in module_files().items():
        if module.startswith(owners):
            continue
        names = imported_names(sources()[file])
        found += [f"{module} imports {name}" for name in names if name.endswith(SNAPSHOT_CLASSES)]
        calls = re.findall(r"program\.snapshot\(|change\.undo\(", file.read_text(encoding="utf-8"))
        found += [f"{module} calls {call})" for call in calls]
    assert not found


def test_every_component_has_exactly_one_layer() -> None:
    assert sorted(name for layer in LAYERS for name in layer) == sorted({component(file) for file in sources()})


def test_imports_only_point_to_lower_layers() -> None:
    owner = {module: component(file) for module, file in module_files().items()}
    assert not [
        f"{module} imports {target}"
        for module, targets in import_graph().items()
        for target in sorted(targets)
        if owner[target] != owner[module] and LEVELS[owner[target]] >= LEVELS[owner[module]]
    ]


def core_files() -> list[Path]:
    return [file for file in sources() if component(file) == "core"]


def test_the_core_reaches_only_settings_errors_and_helpers() -> None:
    """It may also import the version from the package itself."""
    graph = import_graph() | {"outlast": set()}
    reached = [module for module in graph if module.startswith("outlast.core")]
    for module in reached:
        reached += graph[module] - {*reached}
    names = {module.removeprefix("outlast.") for module in reached}
    assert {name.partition(".")[0] for name in names} == {"core", "config", "errors", "utils", "outlast"}
    assert set(HIDDEN_FROM_CORE) <= {module.removeprefix("outlast.") for module in graph} - names


def test_the_core_inspects_no_frame_and_patches_no_object_of_the_user() -> None:
    lines = [(file, line) for file in core_files() for _, line in code_lines(file)]
    assert not [f"{file}: {line}" for file, line in lines if INSPECTION.search(line)]
    patched = {owner for _, line in lines for owner in PATCH.findall(line)}
    assert patched - {"self", "client.meta.config"} == PATCHED_BY_CORE  # those two are the core's own objects


def test_only_entry_points_import_or_name_the_built_in_trainer() -> None:
    entry_points = {"cli", "train", "config.trainer_entry_points"}
    outside = {module: file for module, file in module_files().items() if component(file) != "trainer"}
    found = {
        module.removeprefix("outlast.")
        for module, file in outside.items()
        if any(re.search(r"outlast\.trainer\b", line) for _, line in code_lines(file))
        or import_graph()[module] - outside.keys()
    }
    assert found == entry_points


def test_the_entry_points_of_the_built_in_trainer_exist() -> None:
    names = [value for name, value in vars(trainer_entry_points).items() if name.isupper()]
    assert len(names) > 5 and all(callable(pkgutil.resolve_name(name)) for name in names)


def test_there_are_no_import_cycles() -> None:
    """This also covers modules within one package."""
    try:
        graphlib.TopologicalSorter(import_graph()).prepare()
    except graphlib.CycleError as e:
        pytest.fail(f"import cycle: {' -> '.join(reversed(e.args[1]))}")


def code_lines(file: Path) -> Iterator[tuple[int, str]]:
    """Yield a file's numbered lines with normalized whitespace, without blanks, comments, docstrings and imports."""
    ignored = set[int]()
    for node in ast.walk(sources()[file]):
        is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
        if isinstance(node, ast.stmt) and (is_docstring or isinstance(node, ast.Import | ast.ImportFrom)):
            ignored |= set(range(node.lineno, (node.end_lineno or node.lineno) + 1))
    for number, line in enumerate(file.read_text().splitlines(), 1):
        code = " ".join(re.sub(r"(^|  )#.*", "", line).split())
        if code and number not in ignored:
            yield number, code


def test_model_and_data_code_does_not_depend_on_fault_tolerance() -> None:
    words = re.compile("torchft|fault_tolerance|(?<!num_)replica", re.IGNORECASE)  # num_replicas is torch's
    others = (
        "core/gradients/exact/accumulator",
        "core/gradients/interface",
        "core/gradients/norms",
        "core/checkpoint/state_dict",
    )
    others += ("trainer/base", "trainer/metrics", "trainer/optimizers/optimizer", "trainer/optimizers/muon")
    packages = [SOURCE / name for name in ("trainer/models", "trainer/corpus", "programs/data")]
    files = [file for file in sources() if any(map(file.is_relative_to, packages))]
    files += [SOURCE / f"{name}.py" for name in others]
    assert not [f"{file}:{number}: {line}" for file in files for number, line in code_lines(file) if words.search(line)]
    assert not [name for file in files for name in imported_names(sources()[file]) if words.search(name)]


def test_the_trainer_uses_only_the_engines_interface_for_plain_training() -> None:
    """It imports nothing that describes peers, plans or tasks, and reads no attribute that leads to them."""
    tree = sources()[SOURCE / "trainer/base.py"]
    hidden_modules = ("engine.interfaces", "engine.step_plan", "engine.tasks", "replication", "semisync")
    assert not [name for name in imported_names(tree) for module in hidden_modules if f"outlast.core.{module}" in name]
    attributes = {node.attr for node in ast.walk(tree) if isinstance(node, ast.Attribute)}
    assert "run_unit" in attributes and not attributes & {"coordinator", "sync", "plan", "company", "rounds", "current"}


def code_windows(length: int, files: Iterable[Path]) -> set[tuple[str, ...]]:
    """Return all windows of `length` consecutive code lines."""
    windows = set[tuple[str, ...]]()
    for file in files:
        lines = [line for _, line in code_lines(file)]
        windows |= {tuple(lines[i : i + length]) for i in range(len(lines) - length + 1)}
    return windows


def test_distributed_code_does_not_duplicate_single_group_code() -> None:
    """A copy misses every later fix to its original."""
    distributed = {file for module, file in module_files().items() if module.startswith(DISTRIBUTED)}
    lower = {name for layer in LAYERS[: LAYERS.index(("programs",)) + 1] for name in layer} | {"trainer"}
    single_group = {file for file in sources() if component(file) in lower} - distributed
    windows = code_windows(6, distributed)
    assert len(windows) > 300 and not windows & code_windows(6, single_group)
