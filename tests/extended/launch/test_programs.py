"""`outlast launch` with the user's program: modules, worker threads and torchrun's environment."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from cases import in_full
from forked import EXACT, Forked, outlast
from launch_options import read_script_options
from paths import SUPPORT

from outlast.core.events import read_events
from outlast.core.run_dir import checkpoint_files
from outlast.errors import EXIT_FAILED, EXIT_OK, EXIT_STOPPED, ConfigError
from outlast.trainer.commands.launch import read_options
from tests.system.launch.test_programs import TRAINING, launch, launch_script
from tests.system.launch.test_programs import package as package


def final_digest(directory: Path) -> str:
    marker = checkpoint_files.done_marker(directory / "run")
    assert marker
    return marker["digest"]


# Modules -------------------------------------------------------------------------------------------


def test_module_runs_as_python_runs_it_and_resumes_from_another_directory(package: Path) -> None:
    code, out = launch(package, "-m", "project", "--groups=1", "--", "--lr", "a b")
    assert code == EXIT_OK, out
    argv = [str(package / "project/__main__.py"), "--lr", "a b"]
    seen = f"seen {json.dumps([argv, str(package), '__main__', 'project', 'project.__main__'])}"
    assert seen in out
    again = outlast("launch", "--run-dir", package / "run", "--page=off", cwd=package / "run")
    assert again.returncode == EXIT_OK and seen in again.stdout, again.stdout


# Commands ------------------------------------------------------------------------------------------


def test_command_is_found_by_name_and_resumes_without_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (command := tmp_path / "bin/finetune").parent.mkdir()
    command.write_text(f"#!{sys.executable}{TRAINING}print(sys.argv)\nsys.exit(train())")
    command.chmod(0o755)
    with monkeypatch.context() as patch:
        patch.setenv("PATH", str(command.parent), prepend=os.pathsep)
        first = launch(tmp_path, "finetune", "--groups=1", "--", "train", "my.yaml")
    for code, out in (first, launch(tmp_path)):
        assert code == EXIT_OK and str([str(command), "train", "my.yaml"]) in out, out


# The built-in trainer's settings -------------------------------------------------------------------


@pytest.mark.parametrize(
    "args",
    [
        ["--groups=2", "--ranks-per-group=4"],
        *in_full(
            ["--groups=1", "--ranks-per-group=7"],
            ["--groups=50"],
            ["--groups=7", "--fault_tolerance.semi_sync_method=diloco"],
        ),
    ],
)
def test_built_in_batch_size_limits_only_the_built_in_trainer(args: list[str]) -> None:
    with pytest.raises(ConfigError, match="batch_size"):
        read_options(args)
    assert read_script_options(args).groups == int(args[0].partition("=")[2])
    with pytest.raises(ConfigError, match="min_replica_size"):
        read_script_options([*args, "--fault_tolerance.min_replica_size=51"])


# The end of a launch -------------------------------------------------------------------------------


def test_group_that_hangs_in_its_first_microbatch_is_killed_once_the_run_has_finished(tmp_path: Path) -> None:
    body = """
from outlast.config.context.launch_context import launch_context
if launch_context.group == 1:
    torch.randn = lambda *size: (open("hung", "w").close(), time.sleep(1e6))
else:
    while not os.path.exists("hung"):
        time.sleep(0.05)
train()
"""
    code, out = launch_script(tmp_path, body, "--groups=2")
    assert code == EXIT_OK and "killing g1: the run has finished" in out and "timed out" not in out, out


def test_code_after_the_loop_may_outlast_the_other_groups(tmp_path: Path) -> None:
    body = """
from outlast.config.context.launch_context import launch_context
train()
if launch_context.group == 1:  # the leader has no time limit to begin with
    while "waiting for g1 to finish" not in open("out").read():
        time.sleep(0.05)
    open("exported", "w").close()
"""
    (tmp_path / "train.py").write_text(TRAINING + body)
    impatient = "import runpy, outlast.launch.shutdown as s; s.FINISH_TIMEOUT_S = 0.2\n"
    (tmp_path / "impatient.py").write_text(impatient + "runpy.run_module('outlast.cli', run_name='__main__')")
    words = ["-m", "impatient", "launch", "train.py", "--groups=2", "--page=off", "--run-dir=run"]
    words.append("--fault_tolerance.min_replica_size=2")  # so that g0 doesn't finish while g1 is starting
    code = Forked(words, tmp_path / "out", None, os.environ, tmp_path).wait(120)
    assert code == EXIT_OK and (tmp_path / "exported").exists(), (tmp_path / "out").read_text()


def test_restarts_are_still_counted_after_a_group_leaves_and_rejoins(tmp_path: Path) -> None:
    body = """
def rejoined():
    return sum(open(f"run/events/{name}").read().count('"kind":"spawn"') for name in os.listdir("run/events")) == 4

def on_step(step):
    if rejoined():
        os.kill(json.load(open("run/job.json"))["pid"], signal.SIGTERM)
    time.sleep(0.05)

train(on_step, steps=10_000)
"""
    chaos = "--chaos=kill g1 at step 1; leave g1 at step 5; join g1 at step 5"
    code, out = launch_script(tmp_path, body, "--groups=2", chaos)
    assert code == EXIT_STOPPED and "2 groups, 1 restart;" in out, out


# torchrun's environment ----------------------------------------------------------------------------


@pytest.mark.parametrize("ranks", [1, *in_full(4)])
def test_torchrun_script_finds_all_variables(tmp_path: Path, ranks: int) -> None:
    body = """
names = "RANK LOCAL_RANK WORLD_SIZE LOCAL_WORLD_SIZE GROUP_RANK MASTER_ADDR MASTER_PORT".split()
print("variables", *[os.environ[name] for name in names])
torch.distributed.init_process_group("gloo")
train()
"""
    code, out = launch_script(tmp_path, body, "--groups=2", f"--ranks-per-group={ranks}")
    assert code == EXIT_OK, out
    assert f"[g1] variables 0 {ranks if ranks > 1 else 0} {ranks} {ranks} 0 127.0.0.1 " in out
    assert json.loads((tmp_path / "run/script.json").read_text())["ranks"] == ranks


def test_accelerate_leaves_the_model_of_a_single_rank_unwrapped(tmp_path: Path) -> None:
    pytest.importorskip("accelerate")
    body = """
from accelerate import Accelerator
print("prepared", type(Accelerator(cpu=True).prepare(torch.nn.Linear(1, 1))).__name__, os.environ["LOCAL_RANK"])
train()
"""
    code, out = launch_script(tmp_path, body)
    assert code == EXIT_OK and "prepared Linear 0" in out, out


# Worker threads ------------------------------------------------------------------------------------


STOP_AT_STEP_3 = """
def stop(step):
    if step == 3 and not os.path.exists("stopped"):
        os.mknod("stopped")
        from outlast.utils.processes.signals import SignalRelay
        handler, relayed = SignalRelay.installed._handler, threading.Event()
        SignalRelay.installed.subscribe(lambda *args: (handler(*args), relayed.set()))
        os.kill(os.getpid(), signal.SIGTERM)
        relayed.wait(60)
"""


@pytest.mark.parametrize(
    "start",
    [
        "threading.Thread(target=train, args=(stop,)).start()",
        *in_full(
            "with ThreadPoolExecutor() as pool: pool.submit(train, stop)",
            "sys.exit(ThreadPoolExecutor().submit(train, stop).result())",
        ),
    ],
)
def test_run_in_a_thread_checkpoints_on_sigterm_and_resumes_bitwise(tmp_path: Path, start: str) -> None:
    code, out = launch_script(tmp_path, STOP_AT_STEP_3 + start, *EXACT)
    assert code == EXIT_STOPPED and checkpoint_files.newest_step(tmp_path / "run") in (3, 4), out
    code, out = launch(tmp_path)
    assert code == EXIT_OK, out
    (standalone := tmp_path / "alone").mkdir()
    (standalone / "train.py").write_text(f"{TRAINING}\nThreadPoolExecutor().submit(train).result()")
    assert Forked(["train.py"], standalone / "out", None, os.environ, standalone).wait(120.0) == EXIT_OK
    assert final_digest(tmp_path) == final_digest(standalone)


@pytest.mark.parametrize(
    "start",
    [
        "thread = threading.Thread(target=train, args=(fail,)); thread.start(); thread.join(); sys.exit(0)",
        *in_full(
            "threading.Thread(target=lambda: (fail(0), train())).start()",
            "with ThreadPoolExecutor() as pool: pool.submit(train, fail)",
        ),
    ],
)
def test_failure_in_a_thread_restarts_the_group(tmp_path: Path, start: str) -> None:
    body = """
def fail(step):
    try:
        open("failed", "x").close()  # in one group only
    except FileExistsError:
        return
    raise OSError("transient")
"""
    (tmp_path / "train.py").write_text(TRAINING + body + start)
    code, out = launch(tmp_path, "train.py", "--groups=2")
    codes = [event["code"] for event in read_events(tmp_path / "run") if event["kind"] == "died"]
    assert code == EXIT_OK and EXIT_FAILED in codes and final_digest(tmp_path), out


# Without pidfd -------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["missing", *in_full("EPERM")])
@pytest.mark.timing  # g1 must have started, and be killed, before g0 has finished the run
def test_training_survives_kills_without_pidfd(tmp_path: Path, how: str) -> None:
    (tmp_path / "sitecustomize.py").symlink_to(SUPPORT / "without_pidfd.py")
    (tmp_path / "train.py").write_text(f"{TRAINING}\ntrain(lambda step: time.sleep(0.05), steps=60)")
    command = [sys.executable, "-P", "-m", "outlast.cli", "launch", "train.py", "--groups=2", "--run-dir=run"]
    command += ["--page=off", "--chaos=kill g1 at step 5; kill lighthouse at step 10"]
    env = os.environ | {"PYTHONPATH": str(tmp_path), "WITHOUT_PIDFD": how}
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == EXIT_OK and "1 restart" in done.stdout, done.stdout + done.stderr
    assert outlast("audit", tmp_path / "run").returncode == EXIT_OK
