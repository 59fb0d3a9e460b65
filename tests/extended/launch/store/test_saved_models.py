"""The download has the files that the plain script leaves, or says why not, wherever the run has lost its host."""

import json
import random
import re
import shlex
import shutil
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Literal, NamedTuple

import pytest
import torch
from cases import by_check, in_full
from endings import ended
from file_operations import SECRET
from forked import FRAMEWORKS, outlast
from holds import StepLimit
from paths import PROGRAMS_DIR
from runs import Shell, eventually
from safetensors.torch import load_file

from outlast.launch.outputs.index import OutputIndex
from outlast.launch.outputs.selection import Reason

STEPS = 12
MISSING_RESULT = "the store lacks (the last version|'two)"


class Operation(NamedTuple):
    """What the script does to one of its own files after a step. See `file_operations.py`."""

    step: int
    verb: str
    name: str
    num_bytes: int = 10
    is_disk_full: bool = False


@dataclass(frozen=True)
class Job:
    """How a script saves, and how its first host is lost.

    Attributes:
        framework: "transformers" or "lightning".
        saving: Arguments of `TrainingArguments` or of `ModelCheckpoint`.
        lost_after: The step after which the host is lost. The store has its checkpoint, unless it is the first.
        unsent_step: The step from which the host has uploaded no outputs, or 0.
        saves_model: Whether the script saves the model after training.
        flags: Further options of the launch.
        disk: What the next host finds in the output directory.
        next_dir: The next host's working directory. The first one's is "host".
        output_dir: The script's `OUTPUT_DIR`, if it has one.
        operations: What it does to its own files.
        cache_variable: An environment variable that names the directory "volume", into which it saves too.
    """

    framework: str
    saving: dict[str, Any]
    lost_after: int
    unsent_step: int = 0
    saves_model: bool = False
    flags: str = ""
    disk: Literal["nothing", "its files", "another run"] = "nothing"
    next_dir: str = "host"
    output_dir: str = ""
    operations: tuple[Operation, ...] = ()
    cache_variable: str = ""


ALL = "--checkpoint.upload_trainer_checkpoints all"
EVALUATED = {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 2, "metric_for_best_model": "loss"}
LOADS_BEST, ONLY_BEST = EVALUATED | {"load_best_model_at_end": True}, EVALUATED | {"save_strategy": "best"}
FILES = ("report.json", "out/scores [1]*.txt", "samples/deep/größe\u3000 2", ".hidden", "export.py", "_partial/a")
NAMES = {
    **dict.fromkeys(("write", "replace", "unpack", "delete"), FILES),
    "save": ("predictions.pt", "out/embeddings.pt", FILES[0]),
    "append": ("train.log", "samples/losses.csv"),
    "move": ("export",),
    "link": ("samples/latest",),
    "native": ("model.onnx", "samples/video.mp4"),
    "program": ("model.tar", "out/model.gguf", "samples/deep/grid.png"),
    "key": ("out/token",),
}
"""A verb -> the files to which it is applied."""
BEFORE_TRAINING = (
    Operation(-1, "key", "key.json"),
    Operation(-1, "key", "out/key.json"),
    Operation(-1, "write", "out/vocab.txt"),
    Operation(-1, "write", "data/rows"),
)
AFTER_TRAINING = (
    Operation(STEPS, "write", "volume/out/config.json"),
    Operation(STEPS, "save", "volume/out/weights.pt"),
    Operation(STEPS, "convert", "volume/out/q4/model.gguf"),
    Operation(STEPS, "convert", "converted/deep/model.gguf"),
)
CACHE_VARIABLES = ("XDG_CACHE_HOME", "TORCH_HOME", "HF_HOME", "TORCHINDUCTOR_CACHE_DIR", "PIP_CACHE_DIR")
EXCUSES = {"samples/latest": Reason.LINK, "two\nlines": Reason.NAME, "out/token": Reason.OWNER_ONLY}
"""The script's files from training that are left out."""


def excuse_for(name: str, job: Job) -> Reason | None:
    """Return why one of the script's files may be left out. The working directory is searched only at the end."""
    writes = [each for each in job.operations if each.name == name and each.verb in ("native", "program")]
    if writes and "/" not in name and max(each.step for each in writes) < job.lost_after:
        return Reason.UNOBSERVED
    if writes and "/" not in name and any(each.verb == "native" and each.step < STEPS for each in writes):
        return Reason.UNOBSERVED  # nothing tells a small one from anybody else's
    return EXCUSES.get(name)


def draw_operations(draw: random.Random, lost_after: int) -> tuple[Operation, ...]:
    operations = list[Operation]()
    for _ in range(draw.randint(4, 24)):
        step = draw.choice([draw.randint(0, STEPS), draw.randint(0, STEPS), lost_after - 1, STEPS])
        verb = draw.choice([*NAMES, "write", "write", "unpack"])
        name = "two\nlines" if verb == "write" and draw.random() < 0.05 else draw.choice(NAMES[verb])
        num_bytes = draw.choice([0, 10, 10, 5000, 3 << 20])
        operations.append(Operation(step, verb, name, num_bytes, num_bytes < 10_000 and draw.random() < 0.3))
    return (*BEFORE_TRAINING, *operations, *AFTER_TRAINING)


def draw_job(seed: int) -> Job:
    draw = random.Random(seed)
    if seed % 2:
        framework, monitor = "lightning", draw.choice([None, "loss"])
        saving = {
            "monitor": monitor,
            "save_top_k": draw.choice([1, 2, -1] if monitor else [1, -1]),
            "save_last": draw.choice([None, True, "link"]),
            "save_weights_only": draw.random() < 0.3,
            "filename": draw.choice([None, "model"]),
            draw.choice(["every_n_epochs"] + ["every_n_train_steps"] * (not monitor)): draw.choice([1, 2, 3]),
        }
    else:
        framework, strategy = "transformers", draw.choice(["steps", "steps", "epoch", "best", "no"])
        saving = draw.choice([EVALUATED] if strategy == "no" else [EVALUATED, LOADS_BEST]) | {
            "save_strategy": strategy,
            "eval_strategy": "epoch" if strategy == "epoch" else "steps",
            "save_total_limit": draw.choice([None, 1, 2, 3]),
            "save_only_model": draw.random() < 0.3,
        }
    step, disk = draw.randint(1, STEPS), draw.choice(("nothing", "nothing", "its files", "another run"))
    job = Job(framework, saving, step, draw.choice([0, step]), draw.random() < 0.4, draw.choice(["", "", ALL]), disk)
    return replace(job, operations=draw_operations(draw, step), cache_variable=draw.choice(CACHE_VARIABLES))


def start(job: Job, host: Path, command: str, log: str, **env: object) -> Shell:
    host.mkdir(exist_ok=True)
    env |= {"OUTPUT_DIR": job.output_dir} if job.output_dir else {}
    env |= {job.cache_variable: host / "volume"} if job.cache_variable else {}
    shutil.copy(PROGRAMS_DIR / "saving_trainers.py", host / "train.py")
    line, variables = f"{command} {shlex.quote(json.dumps(asdict(job)))}", {k: str(v) for k, v in env.items()}
    return Shell(host.with_name(f"{log}.out"), line, host, {**FRAMEWORKS.env, **variables}, server=FRAMEWORKS)


def run_on_two_hosts(job: Job, root: Path, code: int | None = 0) -> str:
    """Lose a host, finish the job on another, and return the output of that. Without a `code`, that output decides."""
    host, store = root / "host", root / "store"
    checkpoints = f"--checkpoint.store {store} --checkpoint.interval {job.lost_after} --checkpoint.async_mode disabled"
    command = f"outlast launch train.py --data-parallel 1 --page off {checkpoints} {job.flags} --"
    first = start(job, host, command, "first", HALT_AFTER=job.lost_after, UNSENT_STEP=job.unsent_step)
    rank, manifest = root / "halted", store / f"checkpoints/step-{job.lost_after:08d}/manifest.json"
    # No checkpoint follows a process's first update, because no peer can have verified that yet.
    awaited = [rank] if job.lost_after == 1 else [rank, manifest]
    eventually(lambda: all(map(Path.exists, awaited)) or first.popen.poll() is not None, "the checkpoint")
    first.popen.kill()
    ended(first, -9)
    eventually(lambda: not (rank / "cwd").exists(), "the rank's exit")
    for path in store.glob("files/manifests/*.json"):  # the steps were too slow to be repeated for a missing file
        path.write_text(json.dumps(json.loads(path.read_text()) | {"step_s": 3600}))
    if job.next_dir == "host":  # otherwise the old directory stays, as on a shared file system
        host.rename(root / "lost")
    if job.disk == "its files" and (root / "lost/out").exists():
        shutil.copytree(root / "lost/out", host / "out", symlinks=True)
    elif job.disk == "another run":
        ended(start(job, host, "python train.py", "other", LEARNING_RATE=0.031))
    second = start(job, root / job.next_dir, command, "second")
    if code is None:
        second.end()
        code = int(bool(re.search(MISSING_RESULT, second.output())))
    return ended(second, code)


def models_in(directory: Path) -> dict[str, dict[str, torch.Tensor]]:
    """Return the weights in each of Lightning's files, and in each of transformers' directories."""
    files = (path for path in directory.glob("out/**/*.ckpt") if not path.is_symlink())
    models = {path: torch.load(path)["state_dict"] for path in files}
    models |= {path.parent: load_file(path) for path in directory.glob("out/*/model.safetensors")}
    return {str(path.relative_to(directory)): weights for path, weights in models.items()}


def files_in(directory: Path) -> dict[str, Path]:
    files = (path for path in directory.rglob("*") if path.is_symlink() or path.is_file())
    return {str(path.relative_to(directory)): path for path in files}


def check_files(job: Job, root: Path, download_output: str) -> list[str]:
    """Check that each of the plain script's files is in the download, or is explained. Return those that are lost."""
    host = root / job.next_dir
    plain, found = files_in(root / "plain"), files_in(root / "result")
    index = OutputIndex.read(str(root / "store"))
    # A name that the store uses for itself is stored like a path outside the working directory.
    found = {re.sub(f"^_root{host}/(?=_partial)", "", name): path for name, path in found.items()}
    lost = [name.removeprefix(f"_root{host}/") for name in index.missing([], STEPS + 1)]
    unsent = tuple(each.name for each in job.operations if each.step + 1 == job.unsent_step)
    assert all(name.startswith(unsent) for name in lost), (job, lost)
    assert all(name in download_output for name in lost) or len(lost) > 5, (job, download_output)
    assert found.keys() - plain.keys() == {"_logs/g0.log"}, job

    own = tuple(each.name for each in job.operations)
    for name in plain.keys() - {"train.py", *lost, *(each.name for each in BEFORE_TRAINING)}:
        if name not in found:
            reason = index.left_out.get(name) or index.left_out.get(str(Path(name).parent))
            excuse = (
                excuse_for(name, job)
                if name.startswith(own)
                else Reason.LINK
                if plain[name].is_symlink()
                else Reason.RESUME
            )
            assert reason and reason == excuse, (job, name, reason)
            assert (f"not in the store ({reason})" in download_output) == (reason != Reason.RESUME), (job, name)
        elif found[name].is_symlink():
            assert found[name].resolve().name == plain[name].resolve().name, (job, name)
        elif name.startswith(own):
            assert found[name].read_bytes() == plain[name].read_bytes(), (job, name)
    assert not [path for path in files_in(root / "store").values() if SECRET in path.read_bytes()], job
    assert "data/rows" not in found, job
    assert not job.operations or not models_in(root / "result") or "out/vocab.txt" in found, job
    return lost


def check(job: Job, root: Path) -> None:
    plain_output = ended(start(job, root / "plain", "python train.py", "plain"))
    output = run_on_two_hosts(job, root, code=None if job.operations else 0)
    download = outlast("download", root / "store", root / "result")
    lost = check_files(job, root, download.stdout + download.stderr)
    assert bool(lost) == ("the store lacks the last version" in output), (job, output)
    assert download.returncode == bool(lost) == ("warning: " in download.stdout + download.stderr), (job, download)
    reasons = {*re.findall(r"not in the store \((.*?)\)", download.stdout)}
    assert job.operations or reasons <= {Reason.LINK}, (job, download.stdout)  # the script halts with a link
    assert job.unsent_step or "warning: " not in output, (job, output)
    assert "not copied" not in output or any(each.name in EXCUSES for each in job.operations), (job, output)

    plain, local, found = (models_in(root / name) for name in ("plain", job.next_dir, "result"))
    best, found_best = (json.loads(re.findall("best: (.*)", text)[0]) for text in (plain_output, output))
    has_only_weights = job.saving.get("save_only_model") or job.saving.get("save_weights_only")
    required = (
        {*plain}
        if ALL in job.flags or has_only_weights
        else {*best, *plain.keys() & {"out/final", "out/final/model.ckpt"}}
    )
    # With a monitor, Lightning's last.ckpt repeats one of the best checkpoints.
    if (checkpoints := [name for name in plain if "final" not in name]) and not job.saving.get("monitor"):
        required.add(max(checkpoints, key=lambda name: (root / "plain" / name).stat().st_mtime_ns))
    assert found_best == best and required <= found.keys() <= plain.keys(), job
    torch.testing.assert_close(found, {name: plain[name] for name in found})
    torch.testing.assert_close([local[name] for name in best], [plain[name] for name in best])
    assert job.disk == "another run" or local.keys() <= plain.keys(), job
    if job.framework == "transformers":
        assert found.keys() == required, job
        for name in found.keys() - {"out/final"}:
            state = json.loads((root / "result" / name / "trainer_state.json").read_text())
            assert name == f"out/checkpoint-{state['global_step']}"
        num_optimizers = len([*root.glob("result/out/*/optimizer.pt")])
        if ALL in job.flags and not has_only_weights:
            assert num_optimizers == len(found) - job.saves_model
        else:
            assert num_optimizers < 2 - job.saves_model


@pytest.mark.parametrize("seed", range(by_check(2, release=4, full=100)))
def test_a_generated_job(seed: int, tmp_path: Path) -> None:
    check(draw_job(seed), tmp_path)


JOBS = {
    "only the best": Job("transformers", ONLY_BEST, 9),
    "the best is unsent": Job("transformers", ONLY_BEST, 6, unsent_step=6),
    "the best is in memory": Job("transformers", LOADS_BEST | {"save_total_limit": 2}, 7, unsent_step=6),
    "a sweep": Job("transformers", LOADS_BEST, STEPS, disk="another run"),
    "one name": Job("lightning", {"monitor": "loss", "save_top_k": 2, "filename": "best"}, 9, disk="another run"),
    "one name at the end": Job("lightning", {"monitor": "loss", "filename": "best"}, STEPS, disk="another run"),
    "best and last are unsent": Job("lightning", {"monitor": "loss", "save_last": True}, 6, unsent_step=6),
    "only the last": Job("lightning", {"save_last": True}, STEPS),
    "the last is from the lost host": Job("lightning", {"every_n_train_steps": 5}, 11),
}


@pytest.mark.parametrize("name", JOBS)
def test_a_chosen_job(name: str, tmp_path: Path) -> None:
    check(JOBS[name], tmp_path)


@pytest.mark.parametrize("step", [STEPS, 1, *in_full(*range(2, STEPS))])
@pytest.mark.parametrize("name", ["best and last are unsent", *in_full("only the best", "the best is in memory")])
def test_the_host_may_be_lost_after_any_step(name: str, step: int, tmp_path: Path) -> None:
    check(replace(JOBS[name], lost_after=step, unsent_step=step), tmp_path)


MONITORED = {"monitor": "loss", "save_last": True}


@pytest.mark.parametrize("lost_after", [5, 9], ids=["before the best", "after the best"])
@pytest.mark.parametrize(("framework", "saving"), [("lightning", MONITORED), ("transformers", ONLY_BEST)])
def test_the_best_checkpoint_follows_the_run_to_another_working_directory(
    framework: str, saving: dict[str, Any], lost_after: int, tmp_path: Path
) -> None:
    check(Job(framework, saving, lost_after, next_dir="elsewhere", output_dir="out"), tmp_path)


def test_a_download_names_both_halves_of_a_fixed_directory(tmp_path: Path) -> None:
    job = Job("lightning", MONITORED, 5, next_dir="elsewhere", output_dir=str(tmp_path / "host/out"))
    run_on_two_hosts(job, tmp_path)
    download = outlast("download", tmp_path / "store", result := tmp_path / "result")
    assert f"warning: {result}/_root{job.output_dir} and {result}/out hold" in download.stdout + download.stderr


@pytest.mark.parametrize("is_copied", [True, False])
def test_without_a_store_the_checkpoints_move_only_with_their_files(is_copied: bool, tmp_path: Path) -> None:
    job, old, new = Job("lightning", MONITORED, 5), tmp_path / "old", tmp_path / "new"
    flags = f"--run-dir {tmp_path}/run --checkpoint.interval 5 --checkpoint.async_mode disabled"
    command = f"outlast launch train.py --data-parallel 1 --page off {flags} --"
    first = start(job, old, command, "first", HALT_AFTER=5)
    eventually((tmp_path / "halted").exists, "step 5")
    first.popen.kill()
    ended(first, -9)
    eventually(lambda: not (tmp_path / "halted/cwd").exists(), "the rank's exit")
    if is_copied:
        shutil.copytree(old, new)
    earlier = models_in(old)
    output = ended(start(job, new, command, "second"))

    assert {*models_in(new if is_copied else old)} == {"out/epoch=2-step=6.ckpt", "out/last.ckpt"}
    if is_copied:
        assert "warning: " not in output, output
        torch.testing.assert_close(models_in(old), earlier, rtol=0, atol=0)
    else:
        assert f"the run began with {old}/out, which ModelCheckpoint keeps using" in output and not models_in(new)


LAUNCH = "outlast launch train.py --data-parallel 1 --page off --run-dir runs/mine --"


def test_without_a_store_a_new_host_says_that_it_lacks_the_best_file(tmp_path: Path) -> None:
    job, host = Job("lightning", MONITORED, 9), tmp_path / "host"
    ended(start(job, host, LAUNCH, "first"))
    shutil.rmtree(host / "out")
    assert "epoch=2-step=6.ckpt is the run's best checkpoint, but this host" in ended(
        start(job, host, LAUNCH, "second")
    )


def test_the_best_file_that_a_starting_checkpoint_names_is_stored(tmp_path: Path) -> None:
    job, host = Job("lightning", MONITORED, 9), tmp_path / "host"
    ended(start(job, host, "python train.py", "plain"))
    command = LAUNCH.replace("--run-dir", f"--checkpoint.store {tmp_path}/store --run-dir")
    ended(start(job, host, command, "launched", START="out/last.ckpt"))
    assert "out/epoch=2-step=6.ckpt" in models_in(tmp_path / "store/outputs")


def test_each_fold_keeps_its_file_of_one_name(tmp_path: Path) -> None:
    for name, command in (("plain", "python train.py"), ("host", LAUNCH)):
        ended(start(JOBS["one name"], tmp_path / name, command, name, FOLDS=2))
    assert models_in(tmp_path / "host").keys() == models_in(tmp_path / "plain").keys()


def test_a_missing_best_checkpoint_from_before_the_run_fails_the_launch(tmp_path: Path) -> None:
    job, host = replace(JOBS["a sweep"], saves_model=True), tmp_path / "host"
    ended(start(job, host, "python train.py", "plain"))
    for name in ("checkpoint-12", "final"):
        shutil.rmtree(host / "out" / name)
    limit = StepLimit(tmp_path / "limit", 1)
    launch = start(job, host, LAUNCH, "launched", START="out/checkpoint-10", **limit.env)
    eventually(partial(has_event, host, '"commit"'), "the first step")
    shutil.rmtree(host / "out/checkpoint-6")
    limit.release()
    output = ended(launch, 1)
    assert "needs out/checkpoint-6" in output and not (host / "out/final").exists()


def test_all_checkpoints_are_stored_and_rotated_without_a_download(tmp_path: Path) -> None:
    flags = f"{ALL} --checkpoint.max_restore_gb 0"
    check(Job("transformers", {"save_steps": 2, "save_total_limit": 3}, 11, flags=flags), tmp_path)
    assert [*models_in(tmp_path / "host")] == ["out/checkpoint-12"]


@pytest.mark.parametrize(
    ("job", "name"),
    [
        (Job("transformers", ONLY_BEST | {"save_total_limit": 1}, 7, unsent_step=6), "checkpoint-6"),
        (Job("lightning", {"every_n_train_steps": 5}, 11, unsent_step=10), "step=10.ckpt"),
    ],
)
def test_a_model_that_is_lost_for_good_fails_the_launch(job: Job, name: str, tmp_path: Path) -> None:
    assert re.search(f"{name}.*--weights", run_on_two_hosts(job, tmp_path, 1))
    download = outlast("download", tmp_path / "store", tmp_path / "result")
    assert download.returncode == 1 and name in download.stdout + download.stderr


@pytest.mark.parametrize("name", ["only the best", "one name"])
def test_a_pools_survivor_ends_with_the_lost_leaders_best_checkpoint(name: str, tmp_path: Path) -> None:
    job, limit, store = JOBS[name], StepLimit(tmp_path / "limit", 1), tmp_path / "store"
    flags = "--data-parallel 1 --with-others --fault_tolerance.interface=lo --checkpoint.async_mode disabled"
    command, hosts = f"outlast launch train.py --page off {flags} --checkpoint.store {store} --", []
    for host, event in (("a", '"commit"'), ("b", '"heal"')):
        hosts.append(start(job, tmp_path / host, command, host, OUTLAST_TOKEN="t", **limit.env))
        eventually(partial(has_event, tmp_path / host, event), event)
    limit.allow(7)
    eventually(lambda: [*store.glob("checkpoints/step-0000000[67]/manifest.json")], "a checkpoint after the best")
    hosts[0].popen.kill()
    expected = models_in((tmp_path / "a").rename(tmp_path / "lost"))
    assert not models_in(tmp_path / "b")
    limit.release()
    output = ended(hosts[1])
    assert not re.search("warning: .*out/", output), output
    found, best = models_in(tmp_path / "b"), json.loads(re.findall("best: (.*)", output)[0])
    inherited = "out/checkpoint-6" if job.framework == "transformers" else "out/best.ckpt"
    assert any(path.endswith(inherited) for path in best)
    torch.testing.assert_close(found[inherited], expected[inherited], rtol=0, atol=0)


def has_event(host: Path, kind: str) -> bool:
    return any(kind in file.read_text() for file in host.glob("runs/*/events/g*"))
