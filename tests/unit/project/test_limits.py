"""The tables in docs/reference/limits.md have the values of the constants in the source."""

import ast
import re

from manual import page_text
from paths import ROOT

CONSTANTS = {
    "Microbatches per step of the built-in trainer, including validation": "config/fault_tolerance.py:MAX_UNITS",
    "Items of one `step.map`": "programs/api/steps/items.py:MAX_ITEMS",
    "An item's result": "programs/api/steps/items.py:MAX_RESULT_BYTES",
    "`--groups`": "launch/command_line/options.py:MAX_GROUPS",
    "`--ranks-per-group`, `--nodes-per-group`": "launch/command_line/options.py:MAX_RANKS",
    "Characters in a JSON array, which is read whole": "trainer/corpus/readers/json_file.py:MAX_DOCUMENT_CHARS",
    "Characters in a JSON row or a CSV value": "trainer/corpus/readers/source_file.py:MAX_ROW_CHARS",
    "Objects that are compared around code that is repeated or runs out of turn": (
        "programs/state/tracking/snapshot.py:MAX_OBJECTS"
    ),
    "Fields of a collection's records that are compared there": "programs/state/tracking/snapshot.py:MAX_FIELDS",
    "The main process's values together": "programs/state/tracking/main_values.py:MAX_BYTES",
    "Objects that are watched for such values": "programs/state/tracking/change_probe.py:MAX_WATCHED",
    "A global collection that is compared for each Lightning batch, by its items at the start": (
        "programs/effects/code_snapshots.py:MAX_INITIAL_ITEMS"
    ),
    "Objects that are compared for each Lightning batch, among those of global variables": (
        "programs/effects/code_snapshots.py:MAX_OBJECTS"
    ),
    "A dataset that is hashed whole": "programs/state/fingerprint/dataset.py:MAX_COST",
    "Unsaved tensors that hosts compare": "programs/state/unsaved_tensors.py:MAX_TENSORS",
    "Outputs that a replay copies in advance": "tools/replay/mirror_tree.py:MAX_COPIED_BYTES",
    "Files searched for those outputs": "tools/replay/mirror_tree.py:MAX_SEARCHED_FILES",
    "Consecutive failures at the same point": "launch/replicas/restart_policy.py:MAX_FAILURES",
    "Failures of the whole run since its newest checkpoint": "launch/replicas/restart_policy.py:MAX_RESTARTS",
    "Size of an event": "core/events/__init__.py:MAX_EVENT_BYTES",
    "Events buffered while the disk is full": "core/events/__init__.py:_MAX_BUFFERED_BYTES",
}
"""A row's first cell -> the file and name of its constant."""
UNITS = {"": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}


def value_of(constant: str) -> int:
    """Evaluate a constant's expression without importing its module, which may need torch or Lightning."""
    file, name = constant.split(":")
    for node in ast.parse((ROOT / "src/outlast" / file).read_text()).body:
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == name:
            return eval(ast.unparse(node.value), {})
    raise AssertionError(f"{constant} doesn't exist")


def test_documented_limits_equal_the_constants() -> None:
    page = page_text("limits")
    rows = re.findall(r"^\| (.+?) \| (\d[\d,]*) ?(\w*) \|", page, re.MULTILINE)
    documented = {label: int(number.replace(",", "")) * UNITS[unit] for label, number, unit in rows}
    assert documented == {label: value_of(constant) for label, constant in CONSTANTS.items()}
