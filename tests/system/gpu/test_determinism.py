"""Operations without a deterministic kernel, and torch's settings during and after a run, on a simulated GPU."""

import os
import random
import signal
import time
import warnings

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import outlast
from outlast.audit import audit
from outlast.core.events import read_events
from outlast.core.parallel.devices import DeviceTimer
from outlast.errors import EXIT_REFUSED, EXIT_STOPPED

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


@pytest.mark.parametrize("first_step", [1, 3])
def test_a_nondeterministic_operation_gets_one_warning_in_a_run(gpu, tmp_path, first_step):
    stopped = gpu.call(train, first_step, 3, cwd=tmp_path)
    assert stopped.code == EXIT_STOPPED and stopped.output.count(OPERATION) == 1, stopped.output
    resumed = gpu.call(train, first_step, cwd=tmp_path)
    assert resumed.value == 6 and "deterministic" not in resumed.output and "verified" not in resumed.output
    report = audit(read_events(tmp_path / "run"))
    assert report.finished and not report.broken and report.nondeterminism == OPERATION


@pytest.mark.parametrize("options", [{"deterministic": True}, {"is_strict": True}])
def test_a_request_for_determinism_makes_it_an_error(gpu, tmp_path, options):
    result = gpu.call(train_with, options, cwd=tmp_path)
    assert result.code == EXIT_REFUSED and OPERATION in result.output and "Traceback" not in result.output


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


def count_confusions():
    """Return the peak memory of a confusion matrix in a run, and whether it equals that of the CPU."""
    model = nn.Linear(1, 1).cuda()
    labels = torch.randint(21, (2, 4096))
    with outlast.run("run", model, torch.optim.SGD(model.parameters(), 0.1), steps=1) as run:
        from torchmetrics.functional import confusion_matrix

        for step in run:
            for _ in step:
                model(torch.ones(1, device="cuda")).sum().backward()
            found = confusion_matrix(*labels.cuda(), "multiclass", num_classes=21)
    expected = confusion_matrix(*labels, "multiclass", num_classes=21)
    return [torch.cuda.max_memory_allocated(), torch.equal(found.cpu(), expected)]


def test_torchmetrics_needs_no_memory_for_each_pair_of_a_sample_and_a_bin(gpu, tmp_path):
    peak, is_equal = gpu.call(count_confusions, cwd=tmp_path).value
    assert is_equal and peak < 4096 * 21**2


def run_out_of_memory():
    model = nn.Linear(1, 1).cuda()
    with outlast.run("run", model, torch.optim.SGD(model.parameters(), 0.1), steps=1):
        raise torch.OutOfMemoryError("CUDA out of memory")


def test_an_out_of_memory_error_mentions_deterministic_kernels(gpu, tmp_path):
    assert "outlast: deterministic kernels are on" in gpu.call(run_out_of_memory, cwd=tmp_path).output


def time_queued_work():
    timer = DeviceTimer(torch.device("cuda"))
    torch.ones(8, device="cuda").sum()
    timer.stop()
    with pytest.raises(RuntimeError, match="must be completed"):  # the host's own clock would answer
        timer.elapsed_s()
    torch.cuda.synchronize()
    return timer.elapsed_s()


def test_a_microbatch_is_timed_by_the_gpus_events(gpu, tmp_path):
    assert gpu.call(time_queued_work, cwd=tmp_path).value > 0
