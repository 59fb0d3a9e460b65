"""Heals, resumes and rechecks with a kernel that rounds differently in each process, on a simulated GPU."""

import os
import signal
import time
from contextlib import nullcontext
from pathlib import Path

import pytest
import torch
from cases import in_full
from forked import EXACT
from runs import settings
from simgpu.autotuned import autotuned_linear
from torch import nn

import outlast
from outlast.audit import audit
from outlast.core.events import read_events
from outlast.core.gradients.numerics.rounding import OTHER_ROUNDING
from outlast.errors import EXIT_REFUSED, EXIT_STOPPED
from outlast.trainer import Trainer


def train(stop_at=0, steps=6, unsaved_decay=1.0, deterministic=None):
    torch.manual_seed(0)
    model = nn.Sequential(*(m for _ in range(6) for m in (nn.Linear(256, 256, bias=False), nn.LayerNorm(256)))).cuda()
    optimizer, scale = torch.optim.SGD(model.parameters(), 0.01), 1.0
    options = {"untracked": "*", "deterministic": deterministic}
    with outlast.run("run", model, optimizer, steps=steps, microbatches=2, **options) as run:
        for step in run:
            for _ in step:
                # With fewer rows, two processes often get the same loss by chance.
                x, y = torch.randn(2, 512, 256, device="cuda")
                with torch.autocast("cuda", torch.bfloat16), autotuned_linear():
                    output = model(x)
                (scale * (output.float() - y)[:, :4].square().mean()).backward()
            optimizer.step()
            optimizer.zero_grad()
            scale *= unsaved_decay
            time.sleep(0.05 * (steps > 6))  # so that a killed group is back before the end
            if step == stop_at:
                os.kill(os.getpid(), signal.SIGTERM)
    return run.step


def test_a_resume_continues_with_one_warning(gpu, tmp_path):
    assert gpu.call(train, 2, cwd=tmp_path).code == EXIT_STOPPED
    resumed = gpu.call(train, 4, cwd=tmp_path)
    assert resumed.code == EXIT_STOPPED and resumed.output.count(OTHER_ROUNDING) == 1, resumed.output
    last = gpu.call(train, cwd=tmp_path)
    assert last.value == 6 and "warning" not in last.output
    report = audit(read_events(tmp_path / "run"))
    assert report.finished and not report.broken and report.nondeterminism == OTHER_ROUNDING


@pytest.mark.parametrize(
    ("arguments", "message"), [((0.997,), "doesn't continue as it would"), ((1.0, True), "Determinism was requested")]
)
def test_a_resume_is_rejected_for_unsaved_state_or_on_request(gpu, tmp_path, arguments, message):
    assert gpu.call(train, 2, 6, *arguments, cwd=tmp_path).code == EXIT_STOPPED
    resumed = gpu.call(train, 0, 6, *arguments, cwd=tmp_path)
    assert resumed.code == EXIT_REFUSED and message in resumed.output, resumed.output


class AutotunedTrainer(Trainer):
    def loss(self, batch):
        with autotuned_linear() if self.step else nullcontext():  # as for a shape that the probe at the start lacks
            return super().loss(batch)


def launch(gpu, tmp_path, *args):
    env = {"PYTHONPATH": f"{gpu.environment()['PYTHONPATH']}:{Path(__file__).parent}"}
    return gpu.outlast("launch", *args, "--run-dir=run", "--page=off", cwd=tmp_path, gpus=4, env=env)


def launch_script(gpu, tmp_path, arguments, *flags):
    (script := tmp_path / "train.py").write_text(f"import outlast, test_rounding\ntest_rounding.train({arguments})\n")
    return launch(gpu, tmp_path, script, *EXACT, *flags)


def assert_nobody_is_blamed(result, run_dir):
    assert result.code == 0 and result.output.count(OTHER_ROUNDING) == 1, result.output
    report = audit(events := read_events(run_dir))
    assert report.finished and report.digests_equal and not report.broken and report.nondeterminism == OTHER_ROUNDING
    assert not {"wrong", "undo", "refused"} & {event["kind"] for event in events}


HEAL = "--groups=2", "--fault_tolerance.min_replica_size=2", "--chaos=kill g1 at step 4"


def test_a_healed_group_rejoins(gpu, tmp_path):
    result = launch_script(gpu, tmp_path, "steps=16", *HEAL)
    assert_nobody_is_blamed(result, tmp_path / "run")
    assert "healed from" in result.output


def test_a_healed_group_with_a_slightly_wrong_scale_is_rejected(gpu, tmp_path):
    result = launch_script(gpu, tmp_path, "steps=100, unsaved_decay=0.997", HEAL[0], HEAL[2])
    assert "after healing" in result.output and OTHER_ROUNDING not in result.output, result.output


@pytest.mark.parametrize("flags", [["--groups=3"], *in_full(["--groups=2", "--ranks-per-group=2"])])
def test_rechecks_blame_no_host(gpu, tmp_path, flags):
    result = launch_script(gpu, tmp_path, "", *flags, "--fault_tolerance.recheck=1")
    assert_nobody_is_blamed(result, tmp_path / "run")


def test_rechecks_of_the_built_in_trainer_blame_no_host(gpu, tmp_path):
    flags = settings(training__steps=6, fault_tolerance__recheck=1.0, job__trainer="test_rounding:AutotunedTrainer")
    assert_nobody_is_blamed(launch(gpu, tmp_path, "--groups=2", *flags), tmp_path / "run")
