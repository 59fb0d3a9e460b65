"""Groups without a shared directory learn of checkpoints and of the run's end through the quorum."""

from pathlib import Path
from typing import Any

import pytest
from cases import in_full
from runs import TIMEOUT_S, Process, Shell, eventually, reference, settings

from outlast.core.events import is_progress_lost, last_commit, read_events
from outlast.core.run_dir import checkpoint_files
from outlast.launch.helpers.lighthouse import free_port
from outlast.utils.host.sockets import wait_for_listener

OUTLAST = "outlast lighthouse --http none --state none --heartbeat-timeout-ms 500 --min-replicas {min_replicas}"
TORCHFT = "torchft_lighthouse --min_replicas {min_replicas} --quorum_tick_ms 10 --join_timeout_ms 10000"
SHORT: dict[str, Any] = {"training__steps": 16}


class Sites:
    """A lighthouse, and groups that each have a separate run directory."""

    def __init__(self, root: Path, line: str = OUTLAST, min_replicas: int = 2, **common: Any) -> None:
        port = free_port()
        Shell(
            root / "lighthouse.out",
            f"{line.format(min_replicas=min_replicas)} --bind 127.0.0.1:{port}",
            root,
            anew=True,
        )
        assert not wait_for_listener(("127.0.0.1", port), TIMEOUT_S, 0.1)
        self.root, self.common = root, {"fault_tolerance__lighthouse": f"http://127.0.0.1:{port}", **common}

    def start(self, site: int, **overrides: Any) -> Process:
        options = {
            "job__run_dir": self.root / f"site{site}",
            "fault_tolerance__replica_id": site,
            **self.common,
            **overrides,
        }
        out = self.root / f"site{site}-{len(list(self.root.glob('*.out')))}.out"
        return Process(out, "train", *settings(**options), "--fault_tolerance.enable")


@pytest.mark.parametrize("line", [pytest.param(OUTLAST, id="outlast"), *in_full(pytest.param(TORCHFT, id="torchft"))])
def test_all_groups_finish_and_every_directory_has_the_result(tmp_path: Path, line: str):
    if line == TORCHFT:
        pytest.importorskip("torchft")
    sites = Sites(tmp_path, line, checkpoint__interval=5, **SHORT)
    groups = [sites.start(0), sites.start(1)]
    assert [group.end() for group in groups] == [0, 0], groups[1].output()
    for site in (tmp_path / "site0", tmp_path / "site1"):
        done = checkpoint_files.done_marker(site)
        assert done and done["digest"] == reference(**SHORT).final_digest and checkpoint_files.newest_step(site) == 16
        assert not [e for e in read_events(site) if e["kind"] == "retry" and e["step"] > 16], "no group timed out"
    again = sites.start(1)
    assert again.end() == 0 and "nothing to do" in again.output()


def test_a_group_that_returns_with_the_last_checkpoint_needs_no_quorum(tmp_path: Path):
    sites = Sites(tmp_path, **SHORT)
    assert [group.end() for group in (sites.start(0), sites.start(1))] == [0, 0]
    (tmp_path / "site1" / checkpoint_files.DONE).unlink()  # as if it had been killed just before
    alone = sites.start(1)
    assert alone.end() == 0 and checkpoint_files.done_marker(tmp_path / "site1")


def killed_follower(tmp_path: Path) -> Sites:
    """Kill the follower once it knows of a checkpoint, and let the leader finish."""
    sites = Sites(tmp_path, min_replicas=1, checkpoint__interval=5, training__min_unit_ms=10)
    leader = sites.start(0, training__min_unit_ms=50)
    eventually(lambda: last_commit(tmp_path / "site0"), "the leader trains")
    follower = sites.start(1)
    eventually(
        lambda: last_commit(tmp_path / "site1") and is_progress_lost(tmp_path / "site1", True),
        "the follower knows of a checkpoint",
    )
    follower.popen.kill()
    assert leader.end() == 0 and not checkpoint_files.checkpoint_steps(tmp_path / "site1")
    return sites


def test_a_group_that_returns_after_the_end_does_not_start_over(tmp_path: Path):
    sites = killed_follower(tmp_path)
    late = sites.start(1)
    assert late.end() == 2 and "no live group has that state" in late.output()
    assert min(e["step"] for e in read_events(tmp_path / "site1") if e["kind"] == "commit") > 1
    new = sites.start(2, training__min_unit_ms=0)
    assert new.end() == 0 and "groups that have left reached step 50" in new.output()


def test_a_follower_records_the_leaders_checkpoints_and_a_duplicate_id_warns(tmp_path: Path):
    sites = Sites(tmp_path, checkpoint__interval=5, checkpoint__async_mode="disabled", **SHORT)
    groups = [sites.start(site, fault_tolerance__replica_id=1) for site in (0, 1)]
    assert [group.end() for group in groups] == [0, 0]
    assert all(group.output().count("also has fault_tolerance.replica_id = 1") == 1 for group in groups)
    events = [e for site in ("site0", "site1") for e in read_events(tmp_path / site) if e["kind"] == "checkpoint"]
    assert [e["step"] for e in events if e["action"] == "peer"][:2] == [5, 10]
