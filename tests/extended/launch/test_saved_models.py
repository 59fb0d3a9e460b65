"""The download has the models that the plain script leaves, wherever the run has lost its host."""

import json
import random
import re
import shlex
import shutil
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Literal

import pytest
import torch
from cases import by_check, in_full
from endings import ended
from forked import FRAMEWORKS, outlast
from holds import StepLimit
from paths import PROGRAMS_DIR
from runs import Shell, eventually
from safetensors.torch import load_file

STEPS = 12


@dataclass(frozen=True)
class Job:
    """How a script saves, and how its first host is lost.

    Attributes:
        framework: "transformers" or "lightning".
        saving: Arguments of `TrainingArguments` or of `ModelCheckpoint`.
        lost_after: The step whose checkpoint the store has when the host is lost.
        unsent_step: The step from which the host has uploaded no outputs, or 0.
        saves_model: Whether the script saves the model after training.
        flags: Further options of the launch.
        disk: What the next host finds in the output directory.
        next_dir: The next host's working directory. The first one's is "host".
        output_dir: The script's `OUTPUT_DIR`, if it has one.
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


ALL = "--checkpoint.upload_trainer_checkpoints all"
EVALUATED = {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 2, "metric_for_best_model": "loss"}
LOADS_BEST, ONLY_BEST = EVALUATED | {"load_best_model_at_end": True}, EVALUATED | {"save_strategy": "best"}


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
        }
    step, disk = draw.randint(2, STEPS), draw.choice(("nothing", "nothing", "its files", "another run"))
    return Job(framework, saving, step, draw.choice([0, step]), draw.random() < 0.4, draw.choice(["", "", ALL]), disk)


def start(job: Job, host: Path, command: str, log: str, **env: object) -> Shell:
    host.mkdir(exist_ok=True)
    env |= {"OUTPUT_DIR": job.output_dir} if job.output_dir else {}
    shutil.copy(PROGRAMS_DIR / "saving_trainers.py", host / "train.py")
    line, variables = f"{command} {shlex.quote(json.dumps(asdict(job)))}", {k: str(v) for k, v in env.items()}
    return Shell(host.with_name(f"{log}.out"), line, host, {**FRAMEWORKS.env, **variables}, server=FRAMEWORKS)


def run_on_two_hosts(job: Job, root: Path, code: int = 0) -> str:
    """Lose a host, finish the job on another, and return the output of that."""
    host, store = root / "host", root / "store"
    checkpoints = f"--checkpoint.store {store} --checkpoint.interval {job.lost_after} --checkpoint.async_mode disabled"
    command = f"outlast launch train.py --data-parallel 1 --page off {checkpoints} {job.flags} --"
    first = start(job, host, command, "first", HALT_AFTER=job.lost_after, UNSENT_STEP=job.unsent_step)
    rank, manifest = root / "halted", store / f"checkpoints/step-{job.lost_after:08d}/manifest.json"
    eventually(lambda: (rank.exists() and manifest.exists()) or first.popen.poll() is not None, "the checkpoint")
    first.popen.kill()
    ended(first, -9)
    eventually(lambda: not (rank / "cwd").exists(), "the rank's exit")
    if job.next_dir != "host":  # the old directory stays, as on a shared file system
        return ended(start(job, root / job.next_dir, command, "second"), code)
    host.rename(root / "lost")
    if job.disk == "its files" and (root / "lost/out").exists():
        shutil.copytree(root / "lost/out", host / "out", symlinks=True)
    elif job.disk == "another run":
        ended(start(job, host, "python train.py", "other", LEARNING_RATE=0.031))
    return ended(start(job, host, command, "second"), code)


def models_in(directory: Path) -> dict[str, dict[str, torch.Tensor]]:
    """Return the weights in each of Lightning's files, and in each of transformers' directories."""
    files = (path for path in directory.glob("out/**/*.ckpt") if not path.is_symlink())
    models = {path: torch.load(path)["state_dict"] for path in files}
    models |= {path.parent: load_file(path) for path in directory.glob("out/*/model.safetensors")}
    return {str(path.relative_to(directory)): weights for path, weights in models.items()}


def check(job: Job, root: Path) -> None:
    plain_output = ended(start(job, root / "plain", "python train.py", "plain"))
    output = run_on_two_hosts(job, root)
    download = outlast("download", root / "store", root / "result")
    assert download.returncode == 0 and "warning: " not in download.stdout + download.stderr, (job, download)
    assert not (root / "result/_root").exists(), job
    assert job.unsent_step or "warning: " not in output, (job, output)

    plain, local, found = (models_in(root / name) for name in ("plain", job.next_dir, "result"))
    best, found_best = (json.loads(re.findall("best: (.*)", text)[0]) for text in (plain_output, output))
    required = {*plain} if ALL in job.flags else {*best}
    # With a monitor, Lightning's last.ckpt repeats one of the best checkpoints.
    if job.saves_model or (plain and not job.saving.get("monitor")):  # the saved model, or else the last checkpoint
        required.add(max(plain, key=lambda name: (root / "plain" / name).stat().st_mtime_ns))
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
        assert (
            num_optimizers == len(found) - job.saves_model if ALL in job.flags else num_optimizers < 2 - job.saves_model
        )


@pytest.mark.parametrize("seed", range(by_check(2, release=4, full=100)))
def test_a_generated_job(seed: int, tmp_path: Path) -> None:
    check(draw_job(seed), tmp_path)


JOBS = {
    "only the best": Job("transformers", ONLY_BEST, 9),
    "the best is unsent": Job("transformers", ONLY_BEST, 6, unsent_step=6),
    "the best is in memory": Job("transformers", LOADS_BEST | {"save_total_limit": 2}, 7, unsent_step=6),
    "a sweep": Job("transformers", LOADS_BEST, STEPS, disk="another run"),
    "one name": Job("lightning", {"monitor": "loss", "save_top_k": 2, "filename": "best"}, 9, disk="another run"),
    "best and last are unsent": Job("lightning", {"monitor": "loss", "save_last": True}, 6, unsent_step=6),
    "only the last": Job("lightning", {"save_last": True}, STEPS),
}


@pytest.mark.parametrize("name", JOBS)
def test_a_chosen_job(name: str, tmp_path: Path) -> None:
    check(JOBS[name], tmp_path)


@pytest.mark.parametrize("step", [STEPS, *in_full(*range(2, STEPS))])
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
        (Job("lightning", {"every_n_train_steps": 5}, 11), "step=10.ckpt"),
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
