"""Detects a custom trainer that reuses a name of `Trainer`, as in `self.train = data`.

Its source is inspected before anything starts, because such a clash may show only hours into a run. Imports no torch.
"""

import ast
import inspect
import textwrap
from collections.abc import Iterator

from outlast.errors import ConfigError

HOOKS = frozenset(
    {
        *("open_data", "data_facts", "batch", "validation_batch", "build_model", "init_weights", "autocast", "loss"),
        *("evaluate", "build_optimizer", "learning_rate", "make_sums", "state", "config_class", "say"),
        *("begin", "more", "begin_step", "run_unit", "settle", "commit", "finish"),
    }
)
"""The members of `Trainer` that subclasses are meant to override."""
METHODS = (HOOKS - {"config_class"}) | {
    *("_loss", "after_commit", "catch_up", "come_to", "compare", "digest", "forget", "generation", "gradients_of"),
    *("has_to_end", "hash_of_gradients", "is_done", "is_validation", "judge", "last_samples", "loss_of", "move"),
    *("norm", "probe", "reached", "read_ahead", "rehearse", "repeats", "restart_clock", "resume", "room"),
    *("run_validation_unit", "samples_of", "save_facts", "shared_state", "speaks", "steps", "take_facts"),
    *("tell_callbacks", "timed", "train", "train_step", "trajectory", "units_due", "unsettle", "update", "validates"),
    *("validation_hash", "validation_units", "why_skip", "write_config", "writes"),
}
"""The methods and properties of `Trainer`. Adding one would break the subclasses that use its name."""
ATTRIBUTES = frozenset(
    {
        *("_data_facts", "_has_our_loss", "_lead", "_outlast_engine", "ahead", "before", "callbacks", "changes"),
        *("company", "config", "current", "device", "digests", "evaluator", "events", "keeper", "last_norm"),
        *("metrics", "model", "optimizer", "params", "profiler", "ranks", "rounds", "run_dir", "skipped_in_a_row"),
        *("step", "stop_by", "stopping", "sums", "unit_size", "units"),
    }
)
"""The instance attributes of `Trainer`, except those that `open_data` sets."""
_DATA_ATTRIBUTES = frozenset(("corpus", "samples", "validation_samples"))


def reject_shadowed_methods(cls: type) -> None:
    """Raise `ConfigError` if a trainer assigns a value to the name of a `Trainer` method."""
    for owner, tree, first_line in _sources(cls):
        for name, value, line in _assigned(tree):
            if name in METHODS and not _is_function(value, owner):
                raise ConfigError(
                    f"{owner.__name__} sets self.{name} ({_file(owner)}:{first_line + line - 1}), and {name} is a "
                    f"method of outlast's trainer: choose another name, like self.my_{name.lstrip('_')}"
                )


def shadowing_warnings(cls: type) -> list[str]:
    """Return a warning for each `Trainer` member that a subclass replaces although it isn't meant to be overridden."""
    warnings = []
    for owner, tree, _ in _sources(cls):
        defined = {f.name for f in tree.body if isinstance(f, ast.FunctionDef) and not _calls_super(f)}
        for name in sorted((defined & (METHODS | ATTRIBUTES | _DATA_ATTRIBUTES)) - HOOKS):
            warnings.append(f"{owner.__name__}.{name} replaces Trainer.{name}, which isn't meant to be overridden")
        for name in sorted({name for name, _, _ in _assigned(tree)} & ATTRIBUTES):
            warnings.append(f"{owner.__name__} sets self.{name}, which outlast's trainer uses itself")
    return [f"{line}: if that is an accident, choose another name" for line in warnings]


def _sources(cls: type) -> Iterator[tuple[type, ast.ClassDef, int]]:
    """Yield each user-defined class in the MRO, with its syntax tree and its first line."""
    for owner in cls.__mro__:
        if owner is object or owner.__module__.partition(".")[0] == "outlast":
            continue
        try:
            lines, first = inspect.getsourcelines(owner)
            tree = ast.parse(textwrap.dedent("".join(lines))).body[0]
        except (OSError, TypeError, SyntaxError):
            continue  # created at run time
        if isinstance(tree, ast.ClassDef):
            yield owner, tree, first


def _assigned(cls: ast.ClassDef) -> Iterator[tuple[str, ast.expr | None, int]]:
    """Yield the name, value and line of each `self.name = value`."""
    for statement in ast.walk(cls):
        targets: list[ast.expr] = []
        if isinstance(statement, ast.Assign):
            targets = statement.targets
        elif isinstance(statement, ast.AnnAssign | ast.AugAssign):
            targets = [statement.target]
        for target in targets:
            for part in target.elts if isinstance(target, ast.Tuple | ast.List) else [target]:
                if isinstance(part, ast.Attribute) and isinstance(part.value, ast.Name) and part.value.id == "self":
                    yield part.attr, getattr(statement, "value", None), part.lineno


def _is_function(value: ast.expr | None, owner: type) -> bool:
    """Return whether an assigned expression is visibly callable: a lambda, or the name of a module-level function."""
    if isinstance(value, ast.Name):
        return callable(getattr(inspect.getmodule(owner), value.id, None))
    return isinstance(value, ast.Lambda)


def _calls_super(function: ast.FunctionDef) -> bool:
    return any(isinstance(n, ast.Name) and n.id == "super" for n in ast.walk(function))


def _file(owner: type) -> str:
    return inspect.getsourcefile(owner) or owner.__module__
