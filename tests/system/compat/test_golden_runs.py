"""Each run computes the same digests, and stores the same keys, as when `golden_runs.json` was recorded.

Select runs by name, as in `-k "fsdp2 or kill"`. Each test leaves what it found in `found.json` in its `tmp_path`.
To add a run, copy that into the recording from a checkout of the last release. A deliberate change of digests needs a
new numerics version, and one of keys needs a migration. Only then is a run recorded again, or if a new version of
a pinned library changes its digests. A key may be added if a test shows that a run without it is still accepted.
"""

import json
import platform
from pathlib import Path
from typing import Any

import pytest
from forked import EXACT, ForkServer
from paths import DATA_DIR, PROGRAMS_DIR
from pins import has_pinned_versions
from runs import settings
from titan_jobs import TitanServer, is_installed

from outlast.core.events import read_events
from tests.unit.core.checkpoint.test_numerics_version import ANY_CPU

GOLDEN = json.loads((DATA_DIR / "golden_runs.json").read_text())
# The condition uses the pins instead of the recorded versions, so that changing a pin doesn't turn these tests off.
pytestmark = [
    pytest.mark.essential,
    pytest.mark.skipif(
        platform.machine() != "x86_64" or not has_pinned_versions(*GOLDEN["versions"]),
        reason=f"needs x86-64 and the pinned versions of {', '.join(GOLDEN['versions'])}",
    ),
]

SCRIPT = str(PROGRAMS_DIR / "golden_runs.py")
LOOP = (SCRIPT, "demanding_loop")
TORCHRUN = ("-m", "outlast.torchrun", "--nproc-per-node")
LAUNCH = ("-m", "outlast.cli", "launch", "--run-dir=run", "--page=off")
# With this minimum, the killed group must heal.
TWO_GROUPS = (*LAUNCH, SCRIPT, "--groups=2", *EXACT, "--fault_tolerance.min_replica_size=2")
COMMANDS = {
    "builtin": (SCRIPT, "builtin"),
    "semi_sync": (SCRIPT, "semi_sync"),
    "custom_loop": (SCRIPT, "custom_loop"),
    "transformers_trainer": (SCRIPT, "transformers_trainer"),
    "lightning_trainer": (SCRIPT, "lightning_trainer"),
    "one_rank": LOOP,
    "one_rank_float": (*LOOP, "float"),
    "two_ranks": (*TORCHRUN, 2, *LOOP),
    "two_ranks_float": (*TORCHRUN, 2, *LOOP, "float"),  # a sum of two floats doesn't depend on the order
    "fsdp2": (*TORCHRUN, 2, *LOOP, "fsdp2"),
    "fsdp2_float": (*TORCHRUN, 2, *LOOP, "fsdp2", "float"),
    "mesh": (*TORCHRUN, 4, *LOOP, "mesh"),
    "mesh_float": (*TORCHRUN, 4, *LOOP, "mesh", "float"),
    "kill": (*TWO_GROUPS, "--", "demanding_loop", "kill"),
    "kill_fsdp2": (*TWO_GROUPS, "--ranks-per-group=2", "--", "demanding_loop", "fsdp2", "in_backward", "kill"),
}
LIGHTNING_SCRIPT = str(PROGRAMS_DIR / "golden_lightning.py")
ONE_LIGHTNING_GROUP = (*LAUNCH, LIGHTNING_SCRIPT, "--groups=1", *EXACT)
DILOCO = ("--fault_tolerance.semi_sync_method=diloco", "--fault_tolerance.sync_steps=2")
LIGHTNING_COMMANDS = {
    "lightning_steps": (LIGHTNING_SCRIPT,),
    "lightning_steps_launched": (*ONE_LIGHTNING_GROUP, "--"),
    "lightning_steps_semi_sync": (*ONE_LIGHTNING_GROUP, *DILOCO, "--"),
}
"""Each trains all the cases that its recording lists, in one process."""
CERTAIN_EVENTS = {"launch", "spawn", "start", "unit", "commit", "digest", "heal"}
"""The kinds of events that are compared for a launched run. Which others it has depends on timing."""
SERVER = ForkServer(env=ANY_CPU | {"OMP_NUM_THREADS": "1"})


@pytest.fixture(autouse=True)
def no_global_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove what Lightning's `seed_everything` in an earlier test has left behind."""
    monkeypatch.delenv("PL_GLOBAL_SEED", raising=False)


def stored(directory: Path) -> dict[str, Any]:
    """Return a run's digests and event fields, and the keys of its last checkpoint."""
    marker = min(directory.rglob("done.json"), key=lambda path: len(path.parts))
    metadata = json.loads(max(marker.parent.glob("checkpoints/*/state.json")).read_text())
    events = list(read_events(marker.parent))
    if any(e["kind"] == "launch" for e in events):
        events = [e for e in events if e["kind"] in CERTAIN_EVENTS]
    digests = sorted({(e["step"], e["sha256"][:16]) for e in events if e["kind"] == "digest"})
    return {
        "digests": [digest for _, digest in digests],
        "event fields": " ".join(sorted({f"{e['kind']}.{key}" for e in events for key in e})),
        "metadata keys": " ".join(sorted(metadata)),
        "object keys": " ".join(metadata.get("plain", ())),
        "fingerprint keys": "; ".join(sorted(metadata["trajectory"])),
    }


def assert_matches(name: str, directory: Path, code: int, output: str) -> None:
    assert code == 0, output[-5000:]
    found = stored(directory / "run")
    (directory / "found.json").write_text(json.dumps({name: found}, indent=1))
    expected = GOLDEN["runs"][name]
    known = expected["event fields"].split()  # the event format allows additional fields
    found["event fields"] = " ".join(field for field in found["event fields"].split() if field in known)
    assert found == expected


@pytest.mark.parametrize("name", COMMANDS)
def test_script(tmp_path: Path, name: str) -> None:
    assert_matches(name, tmp_path, *SERVER.run(tmp_path, COMMANDS[name]))


@pytest.mark.parametrize("name", LIGHTNING_COMMANDS)
def test_lightning_steps(tmp_path: Path, name: str) -> None:
    code, output = SERVER.run(tmp_path, [*LIGHTNING_COMMANDS[name], *GOLDEN["runs"][name]])
    assert code == 0, output[-5000:]
    found = json.loads((tmp_path / "results.json").read_text())
    (tmp_path / "found.json").write_text(json.dumps({name: found}, indent=1))
    assert found == GOLDEN["runs"][name]


def test_builtin_fsdp2(tmp_path: Path) -> None:
    command = [*LAUNCH, "--groups=1", "--ranks-per-group=2", *settings(training__steps=6)]
    assert_matches("builtin_fsdp2", tmp_path, *SERVER.run(tmp_path, command))


def test_hook_calls(tmp_path: Path) -> None:
    code, output = SERVER.run(tmp_path, [SCRIPT, "hook_calls"])
    assert code == 0, output
    assert (tmp_path / "calls.txt").read_text() == GOLDEN["runs"]["hook_calls"]


@pytest.mark.skipif(not is_installed("0.3"), reason="torchtitan 0.3 is not installed: run scripts/check")
def test_torchtitan(tmp_path: Path) -> None:
    command = [*LAUNCH, "-m", "torchtitan.train", "--groups=1", *EXACT, "--survive=digest_every=1"]
    command += ["--", "--module", "titan_configs", "--config", "tiny"]
    server = TitanServer("0.3", **ANY_CPU)
    assert_matches("torchtitan", tmp_path, *server.run(tmp_path, command, CASE="llama-dp2-steps4"))
