"""Each kind of ending has the exit code, the events and the files that `golden_endings.json` records.

To record the data again after a deliberate change, copy `found.json` from the test's directory.
"""

import json
import re
from pathlib import Path

import pytest
from cases import in_release
from endings import start
from paths import DATA_DIR

from outlast.core.events import event_files, iter_events

GOLDEN = json.loads((DATA_DIR / "golden_endings.json").read_text())
ENDINGS = {
    "finished": (False, [{}]),
    "finished with a store": (True, [{}]),
    "finished again on a new host": (True, [{}, {}]),
    "stopped with a store": (True, [{"STOP_AT": 5}]),
    "failed in a step": (True, [{"FAIL": "step"}]),
    "failed after training": (True, [{"FAIL": "after"}]),
}
"""Name -> whether the run has a store, and the script's variables in each of its launches."""
_TIMED_EVENTS = ("alive", "quorum", "plan", "unit", "retry", "times")
_TIMED_FILES = ("written/*.lock", "written/*.requested", "manifests/*[0-9].json", "manifests/*.unsent")
"""The empty files with which processes signal each other, and manifests of checkpoints that a busy host may skip."""


def describe_events(run_dir: Path) -> dict[str, list[str]]:
    """Return the kinds of events that the launcher and the group have emitted, with their exit codes."""
    found = {"launch": set[str](), "group": set[str]()}
    for file in event_files(run_dir):
        for event in (each for each in iter_events(file) if each["kind"] not in _TIMED_EVENTS):
            words = (event.get(key, "") for key in ("kind", "action", "code"))
            found["launch" if file.name.startswith("launch") else "group"].add(
                " ".join(" ".join(map(str, words)).split())
            )
    return {source: sorted(kinds) for source, kinds in found.items()}


def describe_files(directory: Path) -> list[str]:
    """Return a directory's files without their random parts, and of its checkpoints only the newest."""
    files = (path for path in directory.rglob("*") if path.is_file() and not path.name.endswith(("-wal", "-shm")))
    names = {str(path.relative_to(directory)) for path in files if not any(map(path.match, _TIMED_FILES))}
    newest = max((name.split("/")[1] for name in names if name.startswith("checkpoints/step-")), default="")
    kept = (name for name in names if not name.startswith("checkpoints/") or name.split("/")[1] == newest)
    return sorted({re.sub(r"[0-9a-f]{8,}(?<!000000..)", "ID", name) for name in kept if "/." not in f"/{name}"})


@pytest.mark.parametrize("name", ["finished with a store", *in_release(*[*ENDINGS][:1], *[*ENDINGS][2:])])
@pytest.mark.essential
def test_ending(name: str, tmp_path: Path) -> None:
    has_store, launches = ENDINGS[name]
    codes = [start(tmp_path / f"host{i}", has_store=has_store, **env).end() for i, env in enumerate(launches)]
    (run_dir,) = (tmp_path / f"host{len(launches) - 1}").glob("runs/*" if has_store else "run")
    found = {
        "exit codes": codes,
        "events": describe_events(run_dir),
        "run directory": describe_files(run_dir),
        "store": describe_files(tmp_path / "store"),
    }
    (tmp_path / "found.json").write_text(json.dumps({name: found}, indent=1))
    assert found == GOLDEN[name]
