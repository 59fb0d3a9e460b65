"""Operations without a deterministic kernel, and torch's settings during and after a run, on a simulated GPU."""

import os
import random
import signal
import time
import warnings
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from paths import SUPPORT
from runs import settings
from torch import nn

import outlast
from outlast.audit import audit
from outlast.errors import EXIT_REFUSED, EXIT_STOPPED
from outlast.events import read_events
from outlast.trainer import Trainer

OPERATION = "nll_loss2d_forward_out_cuda_template has no deterministic kernel"


def nondeterministic_loss(logits):
    """Return a loss over [batch, classes, time], with the rounding noise that a real GPU would add."""
    loss = F.cross_entropy(logits, torch.zeros_like(logits[:, 0], dtype=torch.int64))
    return loss * (1 + 1e-4 * random.SystemRandom().random())


def train(first_step=1, stop_at=0, steps=6, in_update=False, **options):
    torch.manual_seed(0)
    model = nn.Conv1d(3, 2, 1).cuda()
    optimizer = torch.optim.AdamW(model.parameters())
    with outlast.run("run", model, optimizer, steps=steps, microbatches=4, digest_every=1, **options) as run:
        warnings.filterwarnings("ignore")
        for step in run:
            for microbatch in step:
                logits = model(torch.randn(4, 3, 5, device="cuda"))
                is_noisy = step >= first_step and microbatch.number % 4 == 0 and not in_update
                (nondeterministic_loss(logits) if is_noisy else logits.square().mean()).backward()
                time.sleep(0.02 * (steps > 6))  # so that a killed group is back before the end
            if in_update and step >= first_step:
                nondeterministic_loss(model(torch.ones(1, 3, 5, device="cuda"))).backward()
            optimizer.step()
            optimizer.zero_grad()
            if step == stop_at:
                os.kill(os.getpid(), signal.SIGTERM)
    return run.step


def train_with(options):
    if options.pop("is_strict", False):
        torch.use_deterministic_algorithms(True)
    return train(**options)


@pytest.mark.variations
@pytest.mark.parametrize("first_step", [1, 3])
def test_a_nondeterministic_operation_gets_one_warning_in_a_run(gpu, tmp_path, first_step):
    stopped = gpu.call(train, first_step, 3, cwd=tmp_path)
    assert stopped.code == EXIT_STOPPED and stopped.output.count(OPERATION) == 1, stopped.output
    resumed = gpu.call(train, first_step, cwd=tmp_path)
    assert resumed.value == 6 and "deterministic" not in resumed.output and "verified" not in resumed.output
    report = audit(read_events(tmp_path / "run"))
    assert report.finished and not report.broken and report.nondeterminism == OPERATION


@pytest.mark.variations
@pytest.mark.parametrize("options", [{"deterministic": True}, {"is_strict": True}])
def test_a_request_for_determinism_makes_it_an_error(gpu, tmp_path, options):
    result = gpu.call(train_with, options, cwd=tmp_path)
    assert result.code == EXIT_REFUSED and OPERATION in result.output and "Traceback" not in result.output


@pytest.mark.full
def test_a_run_that_allows_all_kernels_is_not_warned_but_audited_as_such(gpu, tmp_path):
    result = gpu.call(train_with, {"deterministic": False}, cwd=tmp_path)
    assert result.value == 6 and "deterministic" not in result.output
    assert "no: deterministic kernels are turned off" in gpu.outlast("audit", "run", cwd=tmp_path).output


def train_on_an_iterator():
    model, batches = nn.Conv1d(3, 2, 1).cuda(), iter(torch.randn(9, 4, 3, 5).cuda())
    with outlast.run("run", model, steps=3) as run:
        for step in run:
            for _ in step:
                nondeterministic_loss(model(next(batches))).backward()


@pytest.mark.full
def test_a_microbatch_with_other_data_each_time_is_still_rejected(gpu, tmp_path):
    result = gpu.call(train_on_an_iterator, cwd=tmp_path)
    assert result.code == EXIT_REFUSED and "was computed twice" in result.output


def launch(gpu, tmp_path, *args):
    """Run `outlast launch`, so that its processes can import this module."""
    env = {"PYTHONPATH": f"{gpu.environment()['PYTHONPATH']}:{Path(__file__).parent}:{SUPPORT}"}
    return gpu.outlast("launch", *args, "--run-dir=run", "--page=off", cwd=tmp_path, gpus=4, env=env)


def launch_script(gpu, tmp_path, arguments, *flags):
    (script := tmp_path / "train.py").write_text(
        f"import outlast, test_determinism\ntest_determinism.train({arguments})\n"
    )
    return launch(gpu, tmp_path, script, *flags)


@pytest.mark.full
@pytest.mark.parametrize(
    ("arguments", "flags"),
    [
        ("first_step=1", ["--groups=2"]),
        ("first_step=4", ["--groups=3"]),
        ("first_step=4", ["--groups=2", "--ranks-per-group=2"]),
        ("first_step=35, in_update=True", ["--groups=2"]),
    ],
)
def test_groups_stay_equal_and_blame_no_host(gpu, tmp_path, arguments, flags):
    result = launch_script(gpu, tmp_path, f"{arguments}, steps=40, recheck=1.0", *flags, "--chaos=kill g1 at step 8")
    assert result.code == 0 and result.output.count(OPERATION) == 1, result.output
    events = read_events(tmp_path / "run")
    report = audit(events)
    assert report.finished and report.nondeterminism == OPERATION
    ends_equal = len({e["sha256"] for e in events if e["kind"] == "digest" and e["step"] == 40}) == 1
    if "in_update" in arguments:  # the states may differ after such an update, until one group has healed
        assert all(text.startswith("digest after step") for text in report.broken)
        assert ends_equal or any(event["kind"] == "heal" and event["step"] == 40 for event in events)
    else:
        assert ends_equal and not report.broken
    assert not {"wrong", "undo", "refused"} & {event["kind"] for event in events}
    assert not any(event.get("checked") for event in events if event["kind"] == "commit" and event["step"] > 36)


@pytest.mark.full
def test_the_flag_is_a_request_and_a_stored_default_is_not(gpu, tmp_path):
    assert launch_script(gpu, tmp_path, "", "--groups=1", "--training.deterministic").code == EXIT_REFUSED
    (config := tmp_path / "stored.toml").write_text("[training]\ndeterministic = true\n")
    assert launch_script(gpu, tmp_path, "", "--groups=1", f"--config={config}").code == 0


class NoisyTrainer(Trainer):
    def loss(self, batch):
        return nondeterministic_loss(self.model(batch[:, :-1]).transpose(1, 2)), 1


@pytest.mark.full
def test_the_built_in_trainer_continues_too(gpu, tmp_path):
    flags = settings(training__steps=12, fault_tolerance__recheck=1.0, job__trainer="test_determinism:NoisyTrainer")
    result = launch(gpu, tmp_path, "--groups=2", *flags)
    assert result.code == 0 and result.output.count(OPERATION) == 1, result.output
    report = audit(read_events(tmp_path / "run"))
    assert report.finished and report.digests_equal and not report.broken and report.nondeterminism == OPERATION


def torch_settings():
    return {
        "mode": torch.get_deterministic_debug_mode(),
        "cudnn": [torch.backends.cudnn.benchmark, torch.backends.cudnn.deterministic],
        "cudnn attention": torch.backends.cuda.cudnn_sdp_enabled(),
        "fills": torch.utils.deterministic.fill_uninitialized_memory,
        "device": torch.cuda.current_device(),
        "threads": torch.get_num_threads(),
        "environment": dict(os.environ),
        "warnings": id(warnings.showwarning),
    }


def settings_around_a_run():
    """Return torch's settings before, in and after a run, and its mode in a stand-in for attention's backward pass."""
    modes, library, x = [], torch.library.Library("aten", "IMPL"), torch.ones(1, device="cuda")

    def attention_backward(*args, **kwargs):
        modes.append(torch.get_deterministic_debug_mode())
        return x.clone(), x.clone(), x.clone()

    def backward():
        torch.ops.aten._scaled_dot_product_flash_attention_backward(*[x] * 8, 1, 1, 0.0, True, x, x, scale=0.5)

    library.impl("_scaled_dot_product_flash_attention_backward", attention_backward, "CUDA")
    torch.backends.cudnn.benchmark = True
    torch.set_num_threads(2)
    torch.use_deterministic_algorithms(False)  # this imports modules that set variables
    model, before = nn.Linear(2, 2).to("cuda:1"), torch_settings()
    with outlast.run("run", model, steps=1, check=False) as run:
        for step in run:
            for _ in step:
                model.weight.sum().backward()
                backward()
        during = torch_settings()
    backward()
    return before, during, torch_settings(), modes


def test_attention_stays_deterministic_and_settings_are_restored(gpu, tmp_path):
    before, during, after, modes = gpu.call(settings_around_a_run, cwd=tmp_path, gpus=2).value
    assert all(during[name] != value for name, value in before.items())
    assert after == before
    assert modes == [2, 0]
