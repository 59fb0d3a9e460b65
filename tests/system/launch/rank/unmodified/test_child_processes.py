"""A launched script whose workers aren't forks, as by default since Python 3.14."""

import os
import signal
from pathlib import Path

import pytest
from cases import in_release
from forked import TORCH, outlast
from runs import Shell, eventually

from outlast.errors import EXIT_OK, EXIT_STOPPED
from outlast.utils.processes.process_handle import ProcessHandle

PRELUDE = """
import multiprocessing, os, random, signal, time, numpy, torch
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import forkserver, resource_tracker, util
from pathlib import Path
from torch.utils.data import DataLoader, Dataset, IterableDataset, get_worker_info

if "SEED" in os.environ:
    torch.manual_seed(int(os.environ["SEED"]))
DATA = torch.randn(24, 4)
SCALE = 1.0
os.makedirs("out", exist_ok=True)
log = open("out/log.txt", "w", buffering=1)

class Samples(Dataset):
    def __len__(self):
        return len(DATA)
    def __getitem__(self, index):
        return SCALE * DATA[index] + torch.rand(4) + random.random() + numpy.random.rand()

class Stream(IterableDataset):
    def __iter__(self):
        return (Samples()[index] for index in range(get_worker_info().id, len(DATA), 2))

def begin():
    multiprocessing.set_start_method(os.environ.get("METHOD", "forkserver"), force=True)
    dataset = Stream() if "STREAM" in os.environ else Samples()
    shuffle = "STREAM" not in os.environ
    loader = DataLoader(dataset, 4, shuffle, num_workers=2, persistent_workers="PERSISTENT" in os.environ)
    model = torch.nn.Linear(4, 1)
    return model, torch.optim.AdamW(model.parameters(), 0.01), loader

def helpers():
    workers = [worker.pid for worker in multiprocessing.active_children()]
    return [*workers, forkserver._forkserver._forkserver_pid, resource_tracker._resource_tracker._pid]

def reached(step):
    '''Describe what multiprocessing has started, and then cause the test's fault, once.'''
    faults = os.environ.get("FAULTS")
    if step != 10 or not faults or os.path.exists(f"{faults}/struck"):
        return
    os.mknod(f"{faults}/struck")  # a restart would undo a file that the script is seen to write
    semaphores = [f"/dev/shm/sem.{each._args[0][1:]}" for each in [*util._finalizer_registry.values()]
                  if each._callback.__qualname__ == "SemLock._cleanup"]
    print("PIDS", *filter(None, helpers()))
    print("PATHS", util.get_temp_dir(), *semaphores)
    if os.environ["FAULT"] == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if os.environ["FAULT"] == "pause":
        print("PAUSED")
        time.sleep(600)
    for number in (signal.SIGTERM, signal.SIGUSR1):  # as a scheduler sends them, from another process
        os.system(f"kill -{int(number)} {' '.join(map(str, helpers()))}")
    time.sleep(0.5)
    assert all(worker.is_alive() for worker in multiprocessing.active_children())
    assert resource_tracker._resource_tracker._check_alive()
    os.kill(os.getpid(), signal.SIGTERM)
"""
OWN_LOOP = """
if __name__ == "__main__":
    model, optimizer, loader = begin()
    for epoch in range(3):
        for i, x in enumerate(loader):
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
            print(epoch, i, model.weight.tolist(), file=log)
            reached(6 * epoch + i)
"""
RUN = """
import outlast
if __name__ == "__main__":
    SCALE = float("nan")  # only a fork would see this
    model, optimizer, loader = begin()
    with outlast.run("run", model, optimizer, data=loader, steps=14) as run:
        for step in run:
            for x in step:
                model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            print(model.weight.tolist(), file=log)
            reached(run.step)
"""
OPTIONS = ("--run-dir=run", "--page=off", "--checkpoint.interval=4", "--checkpoint.async_mode=disabled")


def host(directory: Path, program: str) -> Path:
    directory.mkdir()
    (directory / "train.py").write_text(PRELUDE + program)
    return directory


def launch(directory: Path, *args: str, program: str = "train.py", **env: str) -> tuple[int, str]:
    done = outlast("launch", *program.split(), *OPTIONS, *args, cwd=directory, **env)
    return done.returncode, done.stdout + done.stderr


def log_of(directory: Path) -> str:
    return (directory / "out" / "log.txt").read_text()


def words_after(label: str, output: str) -> list[str]:
    return output.partition(f"{label} ")[2].partition("\n")[0].split()


def assert_nothing_is_left(output: str) -> None:
    pids = [*map(int, words_after("PIDS", output))]
    paths = words_after("PATHS", output)
    assert len(pids) > 2 and len(paths) > 2, output
    eventually(lambda: all(ProcessHandle(pid).has_exited() for pid in pids), "the processes to exit")
    eventually(lambda: not any(map(os.path.exists, paths)), "their files to be removed")


@pytest.mark.parametrize("kind", ["PLAIN", *in_release("PERSISTENT", "STREAM", "PERSISTENT STREAM")])
def test_a_kill_changes_no_bit_and_leaves_nothing_behind(tmp_path: Path, kind: str) -> None:
    """The restart starts its fork server, which opens the log anew, only after it has restored that log."""
    env = dict.fromkeys(kind.split(), "1") | {"SEED": "1"}
    plain = host(tmp_path / "plain", OWN_LOOP)
    code, out = TORCH.run(plain, [plain / "train.py"], **env)
    assert code == 0, out

    killed = host(tmp_path / "killed", OWN_LOOP)
    code, out = launch(killed, f"--checkpoint.store={tmp_path}/store", FAULTS=str(tmp_path), FAULT="kill", **env)
    assert code == EXIT_OK and "1 restart;" in out and "warning" not in out.lower(), out
    assert log_of(killed) == log_of(plain)
    assert_nothing_is_left(out)
    assert not [*tmp_path.rglob("*pymp-*")]


@pytest.mark.parametrize("program", ["train.py", *in_release("-m train")])
@pytest.mark.parametrize("text", [OWN_LOOP, *in_release(RUN)], ids=lambda text: "run" if text is RUN else "loop")
def test_a_stop_signal_to_all_processes_loses_nothing(tmp_path: Path, text: str, program: str) -> None:
    """The script sets no seed, although its top level draws the data."""
    options = ("--groups=1", "--default-seed=5")
    undisturbed = host(tmp_path / "undisturbed", text)
    code, out = launch(undisturbed, *options, program=program)
    assert code == EXIT_OK, out

    stopped = host(tmp_path / "stopped", text)
    code, out = launch(stopped, *options, program=program, FAULTS=str(tmp_path), FAULT="stop")
    if code == EXIT_STOPPED:
        code, later = launch(stopped, *options, program=program)
        out += later
    assert code == EXIT_OK and "Traceback" not in out and "warning" not in out.lower(), out
    assert log_of(stopped) == log_of(undisturbed) and "nan" not in log_of(stopped)


def test_a_killed_launcher_leaves_no_worker(tmp_path: Path) -> None:
    env = {"FAULTS": str(tmp_path), "FAULT": "pause"}
    command = f"outlast launch train.py --groups=1 {' '.join(OPTIONS)}"
    launcher = Shell(tmp_path / "out.txt", command, host(tmp_path / "host", RUN), env)
    eventually(lambda: "PAUSED" in launcher.out.read_text(), "the pause")
    os.kill(launcher.popen.pid, signal.SIGKILL)
    assert_nothing_is_left(launcher.out.read_text())
    assert "nan" not in log_of(tmp_path / "host")


POOLS = """
import outlast

def save(path):
    Path(path).parent.mkdir()
    Path(path).write_text("saved")
    return numpy.random.rand()

def terminate_child():
    (child := multiprocessing.Process(target=time.sleep, args=(600,))).start()
    child.terminate()
    child.join(120)
    assert child.exitcode is not None

if __name__ == "__main__":
    model, optimizer, _ = begin()
    terminate_child()
    with outlast.run("run", model, steps=1) as run:
        for step in run:
            for _ in step:
                model(DATA).sum().backward()
            terminate_child()
            with ProcessPoolExecutor(1, max_tasks_per_child=1, mp_context=multiprocessing.get_context()) as pool:
                print("DRAWN", *pool.map(save, ["first/samples.txt", "second/samples.txt"]))
"""


@pytest.mark.parametrize("method", ["forkserver", *in_release("spawn")])
def test_a_pools_files_are_stored_and_a_child_can_be_terminated(tmp_path: Path, method: str) -> None:
    store = tmp_path / "store"
    code, out = launch(host(tmp_path / "host", POOLS), "--groups=1", f"--checkpoint.store={store}", METHOD=method)
    assert code == EXIT_OK and " 0 restarts" in out, out
    assert sorted(path.parent.name for path in store.rglob("samples.txt")) == ["first", "second"]
    if method == "spawn":  # the children of a fork server share NumPy's state without outlast too
        assert len(set(words_after("DRAWN", out))) == 2


def test_a_run_outside_the_main_guard_is_rejected_in_a_worker(tmp_path: Path) -> None:
    directory = host(tmp_path / "host", RUN.replace('if __name__ == "__main__":', 'if "__main__":'))
    code, out = TORCH.run(directory, [directory / "train.py"])
    assert code != 0 and "move the code that trains under" in out, out


GLOBAL_GENERATOR = """
import outlast
RNG = numpy.random.default_rng()

def collate(samples):
    return RNG.random()

if __name__ == "__main__":
    multiprocessing.set_start_method("forkserver", force=True)
    for num_workers in (0, 1):
        batches = outlast.batches(range(2), collate_fn=collate, num_workers=num_workers)
        print(f"DRAWN{num_workers}", batches[0], batches[1])
"""


def test_a_global_generator_draws_the_same_numbers_in_a_worker(tmp_path: Path) -> None:
    """Its seed is derived from its name, and a worker runs the script as `__mp_main__`."""
    directory = host(tmp_path / "host", GLOBAL_GENERATOR)
    code, out = TORCH.run(directory, [directory / "train.py"])
    assert code == 0 and "forked" not in out, out
    assert words_after("DRAWN0", out) == words_after("DRAWN1", out) != []
