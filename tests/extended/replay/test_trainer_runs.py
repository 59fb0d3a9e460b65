"""`outlast replay` on runs of the built-in trainer."""

import json
import math
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from cases import in_full
from forked import outlast
from paths import ROOT
from planted_document import BAD_DOCUMENT, SPIKE_MICROBATCH, SPIKE_STEP, STEPS, planted_config, spikes
from replays import rejection, replay_json
from runs import Process, Train, TrainerLaunch, alive, children, corpus, eventually, settings
from tiny_runs import tiny_config, tiny_trainer, trained

from outlast.audit import audit
from outlast.core.checkpoint.state_dict import SavedCheckpoint
from outlast.core.events import from_ranges, read_events
from outlast.tools.replay.segment_setup import ReplayOptions
from outlast.tools.replay.session import Replay
from outlast.trainer.corpus import prepare
from tests.system.replay.test_trainer_runs import spiked as spiked


def losses(run_dir: Path) -> dict[int, float]:
    return {step.step: step.loss for step in audit(read_events(run_dir)).history}


def edit_events(run_dir: Path, edit) -> None:
    for file in (run_dir / "events").glob("g*.jsonl"):
        events = [json.loads(line) for line in file.read_text().splitlines()]
        for event in events:
            edit(event)
        file.write_text("".join(json.dumps(event, separators=(",", ":")) + "\n" for event in events))


def test_a_bad_document_is_identified_and_a_branch_without_it_has_no_spike(spiked, tmp_path):
    (step,) = spikes(losses(spiked))
    done = outlast("replay", spiked, "--step", str(step), "--samples", "1")
    lines = done.stdout.splitlines()
    assert done.returncode == 0 and lines[0] == f"replaying 2 steps from the checkpoint of step 20 to step {step}"
    assert lines[1].startswith("verified") and BAD_DOCUMENT in lines[-1]
    assert lines[-2].startswith(f"microbatch {SPIKE_MICROBATCH}, row 0")

    branched = outlast("branch", spiked, tmp_path / "new", "--skip", str(step))
    assert outlast(*shlex.split(branched.stdout.rpartition("to train it: outlast ")[2])).returncode == 0
    assert len(losses(tmp_path / "new")) == STEPS and not spikes(losses(tmp_path / "new"))
    assert replay_json(tmp_path / "new", "--verify")["matched_steps"] == STEPS


def test_the_report_and_the_saved_checkpoint_agree_with_plain_pytorch(spiked, tmp_path):
    step = replay_json(spiked, "--step", str(SPIKE_STEP))["step"]
    replay_json(spiked, "--step", str(SPIKE_STEP - 1), "--save", tmp_path / "saved")
    trainer = tiny_trainer(planted_config(tmp_path / "plain"))
    SavedCheckpoint.read(tmp_path / "saved", SPIKE_STEP - 1).load_model(trainer.model)
    means = {name: torch.zeros_like(p) for name, p in trainer.model.named_parameters()}
    for found in step["microbatches"]:
        batch = trainer.batch(range(found["samples"][0]["index"], found["samples"][-1]["index"] + 1))
        by_token = torch.nn.functional.cross_entropy(trainer.model(batch[:, :-1]).mT, batch[:, 1:], reduction="none")
        grads = torch.autograd.grad(by_token.mean(), [*trainer.model.parameters()])
        assert found["loss"] == pytest.approx(by_token.mean().item(), rel=1e-5)
        assert found["grad_norm"] == pytest.approx(math.hypot(*(g.norm() for g in grads)), rel=1e-4)
        assert [sample["loss"] for sample in found["samples"]] == pytest.approx(by_token.mean(1).tolist(), rel=1e-5)
        for mean, grad in zip(means.values(), grads, strict=True):
            mean += grad / len(step["microbatches"])
    expected = {name: mean.norm().item() for name, mean in means.items()}
    assert {layer["name"]: layer["grad_norm"] for layer in step["layers"]} == pytest.approx(expected, rel=1e-4)
    assert step["layers"][0]["name"] == max(expected, key=expected.get)
    resumed = trained(planted_config(tmp_path / "saved"))
    assert resumed._outlast_engine.digest() == audit(read_events(spiked)).final_digest


@pytest.mark.parametrize("value", ["gradient", *in_full("loss")])
def test_one_wrong_microbatch_that_no_recheck_saw_is_located(tmp_path, value):
    run_dir, step, index = tmp_path / "run", 8, 4
    run_dir.with_suffix(".once").write_text(f"{(step - 1) * 6 + index} {value}")
    options = {"training__steps": 12, "checkpoint__interval": 5, "fault_tolerance__min_replica_size": 2}
    TrainerLaunch(run_dir, 2, job__trainer="replays:WrongOnce", **options).end_in_order()
    assert not audit(read_events(run_dir)).broken
    report = replay_json(run_dir, "--verify", code=5)
    assert (report["verdict"], report["difference"]["step"], report["matched_steps"]) == ("mismatch", step, step - 1)
    commit = next(e for e in read_events(run_dir) if e["kind"] == "commit" and e["step"] == step)
    named = {f"{x['group']}:{x['incarnation']}": {*x["microbatches"]} for x in report["computed_by"]}
    assert named == {name: from_ranges(held) for name, held in commit["by"].items() if held}
    assert {x["host"] for x in report["computed_by"]} == {socket.gethostname()}
    if value == "gradient":
        assert report["difference"]["field"] == "gradient"
        return
    text = outlast("replay", run_dir, "--verify", "--steps", "7:9").stdout
    (culprit,) = (line for line in text.splitlines() if f"WRONG LOSS in microbatch {index}" in line)
    assert index in named[culprit.split()[0]] and text.endswith(f"outlast branch {run_dir} NEW --step 7\n")
    assert replay_json(run_dir, "--verify", "--steps", ":7")["verdict"] == "match"
    assert replay_json(run_dir, "--step", str(step), "--save", tmp_path / "saved", code=5)["step"]["step"] == step
    assert not [*tmp_path.glob("*saved*")]


def test_other_kernels_are_not_reported_as_corruption(spiked):
    before = outlast("replay", spiked, "--step", "3").returncode
    scalar = {"ATEN_CPU_CAPABILITY": "default", "MKL_CBWR": "COMPATIBLE", "FORKED_EXECS_CHILDREN": "1"}
    done = outlast("replay", spiked, "--step", "3", **scalar)
    assert (before, done.returncode) == (0, 2) and "other kernels" in done.stderr and "MISMATCH" not in done.stdout
    assert "step 3: loss" in done.stdout


def test_another_version_is_named_only_if_the_results_differ(spiked, tmp_path):
    def edit(event):
        if event["kind"] == "start":
            event["trajectory"]["torch"] = event["platform"]["versions"]["torch"] = "2.0.0"
        if event["kind"] == "commit" and event["step"] == 4:
            event["loss"] += 1e-6

    edit_events(shutil.copytree(spiked, tmp_path / "run"), edit)
    assert replay_json(tmp_path / "run", "--verify", "--steps", "1:3")["verdict"] == "match"
    assert "step 4, after 3 matching steps: the run had torch 2.0.0" in rejection(tmp_path / "run", "--verify")


def test_changed_settings_and_a_rollback_are_followed_without_their_checkpoints(tmp_path):
    run_dir, every = tmp_path / "run", {"checkpoint__interval": 4, "checkpoint__keep_latest_k": 0}
    assert Train(run_dir, training__steps=10, **every).end() == 0
    changed = {"optimizer__lr": 0.01, "training__steps": 14, "checkpoint__allow_change": "optimizer.lr,training.steps"}
    assert Train(run_dir, checkpoint__load_step=8, **changed, **every).end() == 0
    changed |= {"training__steps": 18, "checkpoint__keep_latest_k": 1}
    TrainerLaunch(run_dir, 2, "kill g1 at step 16", ranks=2, **changed).end_in_order()
    report = replay_json(run_dir, "--step", "17")
    assert (report["checkpoint"], report["matched_steps"], report["matched_digests"]) == (0, 17, 17)
    assert [len(microbatch["samples"]) for microbatch in report["step"]["microbatches"]] == [2, 2, 2]


def test_missing_and_changed_data_get_one_line_and_moved_data_can_be_named(tmp_path):
    data = shutil.copytree(corpus(), tmp_path / "corpus")
    assert Train(tmp_path / "run", training__steps=3, data__path=data).end() == 0
    moved = data.rename(tmp_path / "moved")
    assert str(data) in rejection(tmp_path / "run", "--step", "2")
    assert replay_json(tmp_path / "run", "--verify", "--data.path", moved)["verdict"] == "match"
    (tmp_path / "other.txt").write_text("other words " * 500)
    prepare([tmp_path / "other.txt"], data)
    assert "the run was trained with corpus = " in rejection(tmp_path / "run", "--verify")


def test_a_run_of_release_7bea017_replays(tmp_path):
    pytest.importorskip("torchft")  # that release needs it for several groups
    archive = subprocess.run(
        ["git", "archive", "7bea017", "src", "configs", "docs", "examples"], cwd=ROOT, capture_output=True
    )
    if archive.returncode:
        pytest.skip("the release isn't in this copy's history")
    subprocess.run(["tar", "x"], input=archive.stdout, cwd=tmp_path, check=True)
    env = os.environ | {"PYTHONPATH": str(tmp_path / "src")}
    command = [sys.executable, "-m", "outlast.cli", "launch", "--groups=2", "--run-dir=run"]
    flags = settings(training__steps=12, checkpoint__interval=5)
    subprocess.run([*command, *flags], cwd=tmp_path, env=env, check=True, capture_output=True, timeout=240)
    assert replay_json(tmp_path / "run", "--verify")["matched_digests"] == 12
    report = replay_json(tmp_path / "run", "--step", "8")
    assert report["checkpoint"] == 5 and "squared" in str(report["step"]["microbatches"])


def test_a_checkpoint_that_a_live_run_prunes_is_still_loaded(spiked, tmp_path):
    run_dir = shutil.copytree(spiked, tmp_path / "run")
    replay = Replay(run_dir, 15, 15, ReplayOptions())
    shutil.rmtree(run_dir / "checkpoints")
    outcome = replay.run()
    assert (outcome.verdict, outcome.checkpoint, outcome.matched_steps) == ("match", 10, 5)


def test_a_run_that_died_of_non_finite_gradients_replays_to_its_end(tmp_path):
    assert Train(tmp_path / "run", optimizer__lr=1e30, training__max_skipped_steps=3).end() == 2
    step = replay_json(tmp_path / "run", "--verify")["last_step"]
    assert replay_json(tmp_path / "run", "--step", str(step))["step"]["non_finite"]["type"] == "RMSNorm"


def test_an_interrupted_replay_leaves_no_process_and_no_file(tmp_path):
    assert Train(tmp_path / "run", training__steps=300, checkpoint__enable="false").end() == 0
    (temporary := tmp_path / "tmp").mkdir()
    env = {"TMPDIR": str(temporary), "FORKED_EXECS_CHILDREN": "1"}
    replay = Process(tmp_path / "out", "replay", tmp_path / "run", "--verify", env=env)
    (supervisor,) = eventually(lambda: children(replay.pid), "the supervisor")
    (rank,) = eventually(lambda: children(supervisor), "the rank")
    os.kill(replay.pid, signal.SIGTERM)
    assert replay.end() == 143 and not alive(rank) and not [*temporary.glob("outlast-replay-*")]


def test_a_semi_synchronous_run_gets_one_line(tmp_path):
    semi_sync = {"semi_sync_method": "diloco", "sync_steps": 2}
    trained(tiny_config(tmp_path / "run", fault_tolerance=semi_sync))
    assert "is a semi-synchronous run" in rejection(tmp_path / "run", "--step", "2")
    assert "no such directory" in rejection(tmp_path / "missing", "--verify")
