"""`outlast launch` with real processes: the fork server, failures, restarts, and cleanup of all children.

The ranks run a stand-in for the trainer that needs no torch and commits a step every few milliseconds.
"""

import contextlib
import json
import os
import pty
import re
import signal
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Callable
from pathlib import Path

import pytest
from cases import in_full
from paths import SUPPORT

from outlast.core.run_dir.checkpoint_files import checkpoint_path
from outlast.errors import ConfigError
from outlast.launch.control import join_command, kill_command, leave_command
from tests.system.launch.test_processes import TIMEOUT_S, Launch, alive, eventually
from tests.system.launch.test_processes import launch as launch
from tests.system.launch.test_processes import stand_in as stand_in

# Launch --------------------------------------------------------------------------------------------


@pytest.mark.timing  # 400 processes must start and exit within a minute
def test_hundreds_of_groups_are_started(launch: Callable[..., Launch]) -> None:
    code, out = launch("--groups=400", "--training.global_batch_size=1600", steps=1).end()
    assert code == 0, out


def test_a_terminal_shows_one_live_line(stand_in: Path) -> None:
    controller, terminal = pty.openpty()
    command = [sys.executable, str(stand_in / "drive.py"), "--groups=1", f"--run-dir={stand_in / 'run'}"]
    process = subprocess.Popen([*command, "--training.steps=300"], stdin=terminal, stdout=terminal, stderr=terminal)
    os.close(terminal)
    output = b""
    with contextlib.suppress(OSError):  # a pseudo-terminal raises this once all writers are gone
        while data := os.read(controller, 4096):
            output += data
    os.close(controller)
    assert process.wait(TIMEOUT_S) == 0
    assert re.search(rb"\r\x1b\[2Kstep \d+/300  loss 1.0000 .* groups 1/1", output)
    assert b"[g0] last step 300\r\n" in output


def test_dashboard_process_starts_only_when_opened(launch: Callable[..., Launch]) -> None:
    run = launch("--groups=1", "--page=127.0.0.1:0")
    assert run.process.stdout
    address = next(line for line in run.process.stdout if "dashboard: " in line).split()[-1]

    def dashboards() -> list[int]:
        commands = {pid: Path(f"/proc/{pid}/cmdline").read_bytes() for pid in run.descendants()}
        return [pid for pid, command in commands.items() if b"outlast.tools.dashboard.process" in command]

    assert not dashboards()
    with urllib.request.urlopen(address, timeout=TIMEOUT_S) as answer:
        assert b"<title>outlast</title>" in answer.read()
    (page,) = dashboards()
    run.process.terminate()
    assert run.end()[0] == 143
    assert not alive(page)


def test_run_continues_when_stdout_is_closed(launch: Callable[..., Launch]) -> None:
    run = launch("--groups", "1", steps=60)
    assert run.process.stdout
    run.process.stdout.close()
    assert run.process.wait(TIMEOUT_S) == 0
    assert (run.run_dir / "logs" / "g0.log").read_text().endswith("last step 60\n")


def test_ranks_of_a_group_are_killed_and_restarted_together(launch: Callable[..., Launch]) -> None:
    run = launch("--groups=2", "--ranks-per-group=2", "--training.global_batch_size=24")
    run.ready(2)
    first = {e["group"]: e["pids"] for e in run.events("spawn")}
    os.kill(first[1][1], signal.SIGKILL)
    died = eventually(lambda: run.events("died"))[0]
    assert (died["group"], died["rank"], died["code"], died["pid"]) == (1, 1, -signal.SIGKILL, first[1][0])
    eventually(lambda: not any(map(alive, first[1])))
    assert all(map(alive, first[0])), "other groups are unaffected"
    eventually(lambda: len({e["life"] for e in run.events("commit") if e["group"] == 1}) == 2)
    assert kill_command([str(run.run_dir), "g0.0"]) == 0
    other = eventually(lambda: [e for e in run.events("died") if e["group"] == 0])[0]
    assert other["rank"] == 0 and "on purpose" in other["reason"]
    eventually(lambda: len(run.events("spawn")) == 4)
    assert "rank_env 2 3 127.0.0.1" in (run.run_dir / "logs" / "g1.1.log").read_text()
    run.process.terminate()
    code, out = run.end()
    assert code == 143 and "rank_env" not in out, "only rank 0 prints to the console"


def kill_fork_server(run: Launch) -> list[int]:
    """Kill the fork server, and return the process ids of its ranks."""
    eventually(lambda: run.events("commit")[-1]["step"] >= 10)
    ranks = [run.pid(0), run.pid(1)]
    os.kill(int(Path(f"/proc/{ranks[0]}/stat").read_text().rsplit(")", 1)[1].split()[1]), signal.SIGKILL)
    return ranks


def test_dead_fork_server_is_restarted_with_its_ranks(launch: Callable[..., Launch]) -> None:
    run = launch("--groups", "2")
    run.ready(2)
    checkpoint = checkpoint_path(run.run_dir, 1)
    checkpoint.mkdir(parents=True)
    (checkpoint / "weights").touch()
    files = {"weights": {"bytes": 0, "sha256": "verified by the groups, not by the launcher"}}
    (checkpoint / "manifest.json").write_text(json.dumps({"format": 2, "step": 1, "files": files}))
    ranks = kill_fork_server(run)
    eventually(lambda: len(run.events("spawn")) == 4)
    assert not any(map(alive, ranks))
    assert {(e["code"], e["restart_in"]) for e in run.events("died")} == {(-signal.SIGKILL, 0.0)}
    run.process.terminate()
    code, out = run.end()
    assert code == 143 and "resuming from the checkpoint of step 1" in out and "2 restarts" in out


def test_lost_weights_end_the_launch_with_an_error(launch: Callable[..., Launch]) -> None:
    run = launch("--groups", "2", "--checkpoint.enable=false")
    run.ready(2)
    kill_fork_server(run)
    code, out = run.end()
    assert code == 2
    assert re.search(r"steps 1-\d\d+ were committed, but the weights are lost", out)
    code, out = launch(run_dir=run.run_dir).end()
    assert code == 2 and "the weights are lost" in out, "a new launch doesn't silently start over either"


def test_trainer_inspection_dies_with_the_launcher_during_a_slow_import(
    launch: Callable[..., Launch], stand_in: Path
) -> None:
    (stand_in / "slow.py").write_text("import time\nopen('/proc/self/comm', 'w').write('slow')\ntime.sleep(60)\n")
    run = launch("--job.trainer=slow:Trainer")
    slow = eventually(lambda: [p for p in run.descendants() if Path(f"/proc/{p}/comm").read_text() == "slow\n"])
    run.process.kill()
    eventually(lambda: not any(map(alive, slow)), 30)


@pytest.mark.parametrize("number", [signal.SIGTERM, *in_full(signal.SIGINT)])
def test_signal_shuts_everything_down_gracefully(launch: Callable[..., Launch], number: signal.Signals) -> None:
    run = launch("--groups", "2")
    run.ready(2)
    descendants = run.descendants()
    run.process.send_signal(number)
    code, out = run.end()
    assert code == 143, out
    assert not any(map(alive, descendants))
    assert {(e["code"], e["reason"]) for e in run.events("died")} == {(143, "stopped as asked")}
    assert out.count("last step") == 2, "ranks finish their step"


def test_sigterm_resumes_a_paused_group_so_that_it_exits_gracefully(launch: Callable[..., Launch]) -> None:
    run = launch("--groups", "1", "--chaos", "stop g0 for 1h at step 1")
    stop = eventually(lambda: run.events("chaos"))[0]
    assert (stop["action"], stop["target"], stop["pid"]) == ("stop", "g0", run.pid(0))
    run.process.send_signal(signal.SIGTERM)
    assert run.end()[0] == 143


def test_join_adds_groups_even_with_a_long_run_directory_path(
    launch: Callable[..., Launch], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run_dir = tmp_path / ("deep" * 20) / ("deeper" * 20) / "run"
    run = launch("--groups", "1", run_dir=run_dir)
    run.ready(1)
    job = json.loads((run_dir / "job.json").read_text())
    assert (run_dir / "job.json").stat().st_mode & 0o777 == 0o600
    assert (run_dir / "launch.sock").stat().st_mode & 0o777 == 0o600
    assert job["pid"] == run.process.pid and len(job["token"]) == 32
    assert join_command([str(run_dir), "--groups", "2"]) == 0
    assert "added g1, g2" in capsys.readouterr().out
    run.ready(3)
    assert run.events("join")[0]["groups"] == [1, 2]
    assert not any(job["token"] in path.read_text() for path in run_dir.rglob("*.jsonl"))
    with pytest.raises(ConfigError, match="expected 1 to 1000"):
        join_command([str(run_dir), "--groups", "5000"])
    code, out = launch(run_dir=run_dir).end()
    assert code == 2 and f"in use by another launch (process {run.process.pid})" in out
    run.process.terminate()
    assert run.end()[0] == 143
    with pytest.raises(ConfigError, match="no launcher is running in"):
        join_command([str(run_dir)])


def test_chaos_adds_groups_where_none_has_left(launch: Callable[..., Launch]) -> None:
    run = launch("--groups", "1", "--chaos=join 2 at step 1")
    run.ready(3)
    assert run.process.poll() is None


def test_groups_leave_and_rejoin(launch: Callable[..., Launch], capsys: pytest.CaptureFixture[str]) -> None:
    run = launch("--groups", "3")
    run.ready(3)
    where = str(run.run_dir)

    def left() -> bool:
        with contextlib.suppress(ConfigError):  # until the launcher has read that g1 has the weights
            return leave_command([where, "g0", "2"]) == 0
        return False

    eventually(left)
    assert capsys.readouterr().out.splitlines() == [f"outlast leave: g{n} has left: stopped as asked" for n in (0, 2)]
    assert not any(map(alive, (run.pid(0), run.pid(2)))), "the command returns only after they have exited"
    for groups, message in [
        (["1"], "no group would remain, and the run would stop; .*--force"),
        (["g2"], r"no longer in the job: g2 \(stopped as asked\)"),
        (["7"], "unknown group g7: the groups are g0, g1, g2"),
        (["one"], "'one': expected a group, like g2 or 2"),
    ]:
        with pytest.raises(ConfigError, match=message):
            leave_command([where, *groups])
    with pytest.raises(ConfigError, match="g1 cannot rejoin: still running"):
        join_command([where, "g1"])
    assert join_command([where, "g2"]) == join_command([where, "--groups=2"]) == 0
    eventually(lambda: [e["groups"] for e in run.events("join")] == [[2], [0, 3]])  # free numbers first, then new ones
    eventually(lambda: len({e["life"] for e in run.events("commit") if e["group"] in (0, 2, 3)}) == 5)
    assert leave_command([where, "0", "1", "2", "3", "--force"]) == 0
    code, out = run.end()
    assert code == 143 and "all groups were stopped" in out
    with pytest.raises(ConfigError, match="no launcher is running in"):
        leave_command([where, "g0"])


def test_a_group_and_the_lighthouse_are_killed_by_name(
    launch: Callable[..., Launch], capsys: pytest.CaptureFixture[str]
) -> None:
    run = launch("--groups", "2")
    run.ready(2)
    where, first = str(run.run_dir), run.pid(1)
    with pytest.raises(ConfigError, match="g7: no such process; running: g0, g1, lighthouse"):
        kill_command([where, "g1", "7"])
    with pytest.raises(ConfigError, match="no target given: name a process to kill; running: g0, g1, lighthouse"):
        kill_command([where])
    with pytest.raises(ConfigError, match=r"'all': expected a group \(g2\), a rank"):
        kill_command([where, "all"])
    assert not run.events("died"), "a rejected request kills nothing"
    assert kill_command([where, "1", "lighthouse"]) == 0
    assert "killed g1, lighthouse" in capsys.readouterr().out
    eventually(lambda: run.pid(1) != first)
    eventually(lambda: [e["action"] for e in run.events("lighthouse")] == ["start", "died", "start"])
    assert [(e["group"], e["code"], e["restart_in"]) for e in run.events("died")] == [(1, -signal.SIGKILL, 0.0)]
    assert [(e["action"], e["target"]) for e in run.events("chaos")] == [("kill", "g1"), ("kill", "lighthouse")]
    run.process.terminate()
    code, out = run.end()
    assert code == 143 and out.splitlines()[-1].endswith(f"to resume: outlast launch --run-dir {where}")


def test_an_error_in_the_first_step_announces_no_restart(launch: Callable[..., Launch], tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    run_dir.mkdir()
    (run_dir / "order-0").write_text("raise")
    code, out = launch("--groups", "1", run_dir=run_dir).end()
    assert code == 1 and "the group failed before the first step" in out and "restarting" not in out, out


def test_one_error_in_all_groups_ends_the_run_with_one_traceback(launch: Callable[..., Launch], tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    run_dir.mkdir()
    for group in range(2):
        (run_dir / f"order-{group}").write_text("raise")
    code, out = launch("--groups", "2", run_dir=run_dir).end()
    assert code == 1
    assert "all groups failed with the same error before the first step: ValueError: a mishap in unit" in out
    assert out.count("Traceback") == 1
    assert all("Traceback" in (run_dir / "logs" / f"g{group}.log").read_text() for group in range(2))


def test_changed_setting_is_rejected_in_an_existing_run_directory(launch: Callable[..., Launch]) -> None:
    run = launch("--groups", "1", steps=5)
    assert run.end()[0] == 0
    code, out = launch("--optimizer.lr=0.5", run_dir=run.run_dir, steps=5).end()
    assert code == 2 and "optimizer.lr = 0.0008" in out and "0.5" in out


def test_rejected_groups_are_not_restarted(launch: Callable[..., Launch], tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    run_dir.mkdir()
    (run_dir / "order-1").write_text("2")
    run = launch("--groups", "2", steps=50)
    code, out = run.end()
    assert code == 0 and "g1: rejected (exit code 2)" in out
    assert [e["group"] for e in run.events("spawn")].count(1) == 1

    both = tmp_path / "both"
    both.mkdir()
    for group in range(2):
        (both / f"order-{group}").write_text("2")
    code, out = launch("--groups", "2", run_dir=both).end()
    assert code == 2 and "all groups were rejected" in out


def test_lighthouse_port_in_use_is_one_clear_line(launch: Callable[..., Launch]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        code, out = launch(f"--fault_tolerance.lighthouse=http://127.0.0.1:{port}").end()
    assert code == 1 and f"port {port} is in use" in out and len(out.splitlines()) == 1


# Unusual hosts -------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["ENOSYS", *in_full("EPERM", "missing")])
def test_every_process_is_restarted_without_pidfd(
    launch: Callable[..., Launch], stand_in: Path, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    (stand_in / "sitecustomize.py").symlink_to(SUPPORT / "without_pidfd.py")
    monkeypatch.setenv("WITHOUT_PIDFD", how)
    probe = subprocess.run([sys.executable, "-c", "import os; os.pidfd_open(os.getpid())"], capture_output=True)
    assert probe.returncode, "pidfd is still available"
    run = launch("--groups=1", "--page=off")
    run.ready(1)
    assert kill_command([str(run.run_dir), "g0", "lighthouse"]) == 0
    eventually(lambda: len(run.events("spawn")) == 2)
    eventually(lambda: [e["action"] for e in run.events("lighthouse")] == ["start", "died", "start"])
    fork_server = int(Path(f"/proc/{run.pid(0)}/stat").read_text().rsplit(")", 1)[1].split()[1])
    os.kill(fork_server, signal.SIGKILL)
    eventually(lambda: [e for e in run.events("start") if e["pid"] == run.pid(0)] and len(run.events("spawn")) == 3)
    descendants = run.descendants()
    run.process.terminate()
    code, out = run.end()
    assert code == 143, out
    eventually(lambda: not any(map(alive, descendants)))


BREAKS_FORK = """
import os

def fork():
    raise RuntimeError("a mishap in every fork")

os.fork = fork
"""


def test_a_fork_server_that_dies_at_each_request_ends_the_launch(launch: Callable[..., Launch], stand_in: Path) -> None:
    with (stand_in / "stand_in.py").open("a") as preloaded:
        preloaded.write(BREAKS_FORK)
    code, out = launch("--groups=1").end()
    assert code == 1 and "giving up after 6 consecutive failures without a commit" in out, out
    assert "cannot start any group: RuntimeError: a mishap in every fork" in out
