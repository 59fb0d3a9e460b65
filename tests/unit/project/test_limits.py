"""The tables in docs/reference/limits.md have the values of the constants in the source."""

import ast
import re

from manual import page_text
from paths import ROOT

CONSTANTS = {
    "Microbatches per step of the built-in trainer, including validation": "config/fault_tolerance.py:MAX_UNITS",
    "Microbatches per step of `outlast.run`": "programs/api/arguments.py:MAX_MICROBATCHES",
    "Microbatches per semi-synchronous round": "config/fault_tolerance.py:MAX_LEASED",
    "Microbatches of one `run.evaluation`": "programs/api/training_run.py:MAX_EVALUATION_MICROBATCHES",
    "Epochs": "core/events/__init__.py:MAX_EPOCHS",
    "Items of one `step.map`": "programs/api/steps/items.py:MAX_ITEMS",
    "An item's result": "programs/api/steps/items.py:MAX_RESULT_BYTES",
    "`model.n_layers`": "trainer/models/memory_check.py:MAX_LAYERS",
    "`model.dim`": "trainer/models/memory_check.py:MAX_DIM",
    "`--groups`": "launch/command_line/options.py:MAX_GROUPS",
    "`--ranks-per-group`, `--nodes-per-group`": "launch/command_line/options.py:MAX_RANKS",
    "Nesting of JSON": "utils/files/bounded_json.py:MAX_DEPTH",
    "Characters in a JSON array, which is read whole": "trainer/corpus/readers/json_file.py:MAX_DOCUMENT_CHARS",
    "Characters in a JSON row or a CSV value": "trainer/corpus/readers/source_file.py:MAX_ROW_CHARS",
    "A model's or a tokenizer's config file": "utils/files/bounded_json.py:MAX_BYTES",
    "Messages in a chat": "trainer/corpus/chat_messages.py:MAX_MESSAGES",
    "Samples in a shuffled corpus": "trainer/corpus/sampler.py:MAX_SEQUENCES",
    "Vocabulary of a trained tokenizer": "trainer/corpus/tokenizer/vocabulary.py:MAX_VOCAB_SIZE",
    "A checkpoint's manifest": "utils/files/bounded_json.py:MAX_BYTES",
    "Nesting of `state.json`": "core/run_dir/checkpoint_files.py:MAX_METADATA_DEPTH",
    "A heal's manifest": "core/replication/transfer/client.py:_MAX_MANIFEST",
    "Items of a tracked collection that are compared one by one": (
        "programs/state/tracking/snapshot.py:MAX_INSPECTED_ITEMS"
    ),
    "The same for nested collections together": "programs/state/tracking/snapshot.py:_MAX_NESTED_ITEMS",
    "A tracked array or CPU tensor that is always hashed whole": "programs/state/tracking/snapshot.py:MAX_HASHED_BYTES",
    "Objects that are compared around code that is repeated or runs out of turn": (
        "programs/state/tracking/snapshot.py:MAX_OBJECTS"
    ),
    "Fields of a collection's records that are compared there": "programs/state/tracking/snapshot.py:MAX_FIELDS",
    "The main process's values together": "programs/state/tracking/main_values.py:MAX_BYTES",
    "Objects that are watched for such values": "programs/state/tracking/change_probe.py:MAX_WATCHED",
    "Side effects of a Lightning batch": "lightning/step/batch_effects.py:MAX_BYTES",
    "A global collection that is compared for each Lightning batch, by its items at the start": (
        "programs/effects/code_snapshots.py:MAX_INITIAL_ITEMS"
    ),
    "Objects that are compared for each Lightning batch, among those of global variables": (
        "programs/effects/code_snapshots.py:MAX_OBJECTS"
    ),
    "A dataset that is hashed whole": "programs/state/fingerprint/dataset.py:MAX_COST",
    "The result of an evaluation's batch": "frameworks/evaluation/results.py:MAX_RECORD_BYTES",
    "Unsaved tensors that hosts compare": "programs/state/unsaved_tensors.py:MAX_TENSORS",
    "Outputs that a replay copies in advance": "tools/replay/mirror_tree.py:MAX_COPIED_BYTES",
    "Files searched for those outputs": "tools/replay/mirror_tree.py:MAX_SEARCHED_FILES",
    "Failed heals": "core/replication/protocol/planning.py:MAX_HEALS",
    "Consecutive failed attempts at a step": "core/replication/protocol/state_machine.py:MAX_FAILURES",
    "Groups that are chosen by the speed of their links": (
        "core/replication/protocol/links/measurements.py:MAX_MEASURED_GROUPS"
    ),
    "Consecutive failures at the same point": "launch/replicas/restart_policy.py:MAX_FAILURES",
    "Failures of the whole run since its newest checkpoint": "launch/replicas/restart_policy.py:MAX_RESTARTS",
    "Size of an event": "core/events/__init__.py:MAX_EVENT_BYTES",
    "Nesting of an event": "core/events/__init__.py:MAX_EVENT_DEPTH",
    "Steps by which a commit is ahead": "core/events/__init__.py:MAX_STEP_GAP",
    "Steps on the dashboard": "tools/dashboard/step_series.py:MAX_STEPS",
    "Events buffered while the disk is full": "core/events/__init__.py:_MAX_BUFFERED_BYTES",
    "Characters in an alert": "tools/alerts/process.py:MAX_TEXT_CHARS",
    "Queued calls of a metric logger": "trainer/backends.py:MAX_QUEUED_CALLS",
    "Queued calls while a Weights & Biases run opens": "programs/trackers/wandb_shared_run.py:MAX_QUEUED_CALLS",
    "Jobs": "core/replication/lighthouse/server.py:MAX_JOBS",
    "Groups in a job": "core/replication/lighthouse/job_state.py:MAX_MEMBERS",
    "Characters in a group's name": "core/replication/lighthouse/server.py:MAX_NAME",
    "Watched processes": "core/replication/lighthouse/server.py:MAX_ATTENDING",
    "Connections": "core/replication/lighthouse/server.py:MAX_CONNECTIONS",
    "Calls per connection": "core/replication/lighthouse/grpc_server.py:MAX_CALLS",
    "Readers of the status page": "core/replication/lighthouse/status_http.py:MAX_READERS",
    "A request": "core/replication/lighthouse/grpc_server.py:MAX_REQUEST",
    "A request's headers": "core/replication/lighthouse/grpc_server.py:MAX_HEADERS",
    "All calls not yet accepted": "core/replication/lighthouse/grpc_server.py:MAX_OPEN",
    "All partially received requests": "core/replication/lighthouse/grpc_server.py:MAX_UNFINISHED",
    "All pending quorum requests": "core/replication/lighthouse/server.py:MAX_WAITING",
    "All unsent responses": "core/replication/lighthouse/grpc_server.py:MAX_UNSENT",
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
