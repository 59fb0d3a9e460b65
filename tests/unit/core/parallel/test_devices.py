"""Tests of GPU selection and validation at startup, with fake GPUs."""

import os
from collections import defaultdict
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from tiny_runs import tiny_config, tiny_trainer

from outlast import run
from outlast.core.checkpoint import writer
from outlast.core.checkpoint.tensor_files import CheckpointTensors
from outlast.core.checkpoint.writer import WriterThread
from outlast.core.parallel import Ranks
from outlast.core.parallel.devices import (
    check_nccl,
    on_stream,
    pick_device,
    restrict_visible_gpu,
    set_numerics,
    use_script_device,
    warn_if_gpu_is_unseen,
)
from outlast.errors import ConfigError
from outlast.launch.command_line.options import check_gpus
from outlast.programs.api.step import Microbatch
from outlast.trainer.commands.launch import read_options
from outlast.trainer.config import Training

DEVICE_COUNT, IS_AVAILABLE = torch.cuda.device_count, torch.cuda.is_available


@pytest.fixture
def two_gpus(monkeypatch: pytest.MonkeyPatch) -> list[torch.device]:
    """Fake a host with two GPUs, and return the list of devices passed to `set_device`."""
    chosen = list[torch.device]()
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setattr(torch.cuda, "set_device", chosen.append)
    return chosen


def test_ranks_are_assigned_gpus_round_robin(two_gpus: list[torch.device]) -> None:
    assert [pick_device("auto", rank).index for rank in range(4)] == [0, 1, 0, 1]
    assert [device.index for device in two_gpus] == [0, 1, 0, 1]
    assert pick_device("cpu", 1).type == "cpu"


@pytest.fixture
def driver(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Fake a driver's file on a host where torch sees no GPU."""
    monkeypatch.setattr("outlast.utils.host.gpus._DRIVER_FILES", [__file__])
    monkeypatch.setattr("outlast.core.parallel.devices.count_gpus", lambda: 0)  # which a CUDA build would call
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    warn_if_gpu_is_unseen.cache_clear()
    yield
    warn_if_gpu_is_unseen.cache_clear()


@pytest.mark.usefixtures("driver")
@pytest.mark.parametrize(("is_built", "remedy"), [(True, "LD_LIBRARY_PATH"), (False, "a build for GPUs")])
def test_a_driver_without_a_gpu_is_reported_once(
    is_built: bool, remedy: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(torch.backends.cuda, "is_built", lambda: is_built)
    for _ in range(2):
        warn_if_gpu_is_unseen()
    (line,) = capsys.readouterr().out.splitlines()
    assert remedy in line


@pytest.mark.usefixtures("driver")
@pytest.mark.parametrize("reason", ["hidden", "no driver", "seen"])
def test_a_healthy_host_gets_no_warning_about_its_gpu(
    reason: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "" if reason == "hidden" else "0")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: reason == "seen")
    if reason == "no driver":
        monkeypatch.setattr("outlast.utils.host.gpus._DRIVER_FILES", [f"{__file__}.missing"])
    warn_if_gpu_is_unseen()
    assert not capsys.readouterr().out


@pytest.mark.usefixtures("driver")
@pytest.mark.parametrize("device", ["auto", "cpu"])
def test_the_trainer_reports_an_unseen_gpu_unless_the_cpu_is_chosen(
    device: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    trainer = tiny_trainer(tiny_config(tmp_path, training={"device": device}))
    trainer.begin()
    trainer.finish()
    assert ("warning: this host has a GPU driver, but torch sees no GPU" in capsys.readouterr().out) == (
        device == "auto"
    )


@pytest.mark.usefixtures("driver")
def test_a_custom_loop_reports_an_unseen_gpu(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    model = torch.nn.Linear(1, 1)
    with run(tmp_path, model, optimizer := torch.optim.SGD(model.parameters()), steps=1) as training:
        for step in training:
            for _ in step:
                model(torch.ones(1)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
    assert capsys.readouterr().out.count("warning: this host has a GPU driver, but torch sees no GPU") == 1


def test_nccl_ranks_cannot_share_a_gpu(two_gpus: list[torch.device]) -> None:
    assert pick_device("auto", 1, nccl=True).index == 1
    with pytest.raises(ConfigError, match="at least 3 ranks on a host with 2 GPUs"):
        pick_device("auto", 2, nccl=True)


@pytest.fixture
def cuda_saw(two_gpus: list[torch.device], monkeypatch: pytest.MonkeyPatch) -> list[str | None]:
    """Run torch's own counting over a fake driver. Return `CUDA_VISIBLE_DEVICES` at each call that initializes CUDA."""
    saw = list[str | None]()

    def count() -> int:
        saw.append(os.environ.get("CUDA_VISIBLE_DEVICES"))
        return 1

    monkeypatch.setattr(torch._C, "_cuda_getDeviceCount", count, raising=False)
    monkeypatch.setattr(torch.backends.cuda, "is_built", lambda: True)
    monkeypatch.setattr(torch.cuda, "_is_compiled", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", DEVICE_COUNT)
    monkeypatch.setattr(torch.cuda, "is_available", IS_AVAILABLE)
    monkeypatch.setattr("outlast.core.parallel.devices.has_driver", lambda: True)
    monkeypatch.setattr("outlast.core.parallel.devices.count_gpus", lambda: 2)
    return saw


@pytest.mark.parametrize(
    ("visible", "nvml", "seen"),
    [
        (None, 2, ["0", "1", "0"]),
        ("", 2, ["", ""]),
        ("6,4", 8, ["6", "4", "6"]),
        ("1,0,5", 2, ["1", "0", "1"]),
        ("MIG-a,MIG-b,MIG-c", 1, ["MIG-a", "MIG-b", "MIG-c", "MIG-a"]),
        (None, -1, ["0", "1", "0"]),  # NVML fails
    ],
)
def test_a_script_sees_the_gpu_of_its_group(
    cuda_saw: list[str | None], monkeypatch: pytest.MonkeyPatch, visible: str | None, nvml: int, seen: list[str]
) -> None:
    """A script uses "cuda" as it would standalone. CUDA would ignore a selection made after its initialization."""
    monkeypatch.setattr(torch.cuda, "_raw_device_count_nvml", lambda: nvml)
    for rank, name in enumerate(seen):
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible or "")
        if visible is None:
            monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
        restrict_visible_gpu(rank)
        assert os.environ["CUDA_VISIBLE_DEVICES"] == name
    assert not cuda_saw


def test_a_rank_with_several_gpus_gets_consecutive_ones(cuda_saw: list[str | None], monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(torch.cuda, "_raw_device_count_nvml", lambda: 8)
    for rank, names in enumerate(["7,6", "5,4", "7,6"]):
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "7,6,5,4,3")
        restrict_visible_gpu(rank, count=2)
        assert os.environ["CUDA_VISIBLE_DEVICES"] == names
    with pytest.raises(ConfigError, match="--gpus-per-rank 3: expected at most 2"):
        restrict_visible_gpu(0, count=3)


def test_the_built_in_trainer_selects_its_mig_instance_before_cuda_starts(
    cuda_saw: list[str | None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "MIG-a,MIG-b")
    monkeypatch.setattr(torch, "set_float32_matmul_precision", lambda _: None)
    set_numerics(Training(deterministic=False, tf32=True))
    assert pick_device("auto", 1) == torch.device("cuda", 0)
    assert set(cuda_saw) == {"MIG-b"}


@pytest.mark.parametrize(
    ("deterministic", "variable", "expected"),
    [(True, None, True), (False, None, False), (True, "0", False), (False, "1", True)],
)
def test_flash_attention_follows_the_deterministic_setting_unless_the_user_has_chosen(
    two_gpus, monkeypatch, deterministic, variable, expected
):
    utils = pytest.importorskip("transformers.modeling_flash_attention_utils")
    monkeypatch.delenv("FLASH_ATTENTION_DETERMINISTIC", raising=False)
    if variable:
        monkeypatch.setenv("FLASH_ATTENTION_DETERMINISTIC", variable)
    monkeypatch.setattr(torch, "set_float32_matmul_precision", lambda _: None)
    supports = defaultdict(bool, deterministic=True)
    with set_numerics(Training(deterministic=deterministic, tf32=True)):
        arguments = utils._process_flash_attention_kwargs(8, 8, is_causal=True, supports_mapping=supports)
    assert arguments["deterministic"] is expected
    assert os.environ.get("FLASH_ATTENTION_DETERMINISTIC") == variable


def test_other_accelerators_are_rejected() -> None:
    with pytest.raises(ConfigError, match="the model is on mps, but outlast supports only CPUs and CUDA GPUs"):
        use_script_device(torch.device("mps"), deterministic=True)


def test_checkpoint_writer_selects_the_gpu_that_holds_the_state(
    two_gpus: list[torch.device], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Otherwise PyTorch would synchronize GPU 0 instead, and write copies that are still in flight."""
    config, ranks = tiny_config(tmp_path), Ranks(device=torch.device("cuda", 1))
    used = list[torch.device]()
    monkeypatch.setattr(writer, writer.write_checkpoint_files.__name__, lambda *_: len(used.extend(two_gpus) or used))
    write = WriterThread(config, ranks, 3, CheckpointTensors({}), {"losses": []}, set(), set())
    write.run()
    assert used == [ranks.device], write.error


def test_nccl_is_rejected_without_a_gpu() -> None:
    check_nccl("gloo", torch.device("cpu"))
    with pytest.raises(ConfigError, match=r'the model is on the CPU: expected a GPU for each group; .* use "gloo"'):
        check_nccl("nccl", torch.device("cpu"))


@pytest.mark.parametrize(
    ("num_gpus", "flags", "message"),
    [
        (1, "--groups=2 --fault_tolerance.process_group=nccl", "at least 2 ranks on a host with 1 GPU:"),
        (2, "--groups=2 --ranks-per-group=2", "at least 4 ranks on a host with 2 GPUs:"),
        (0, "--groups=2 --training.device=cuda", "torch sees no GPU"),
        (2, "--groups=2 --fault_tolerance.process_group=nccl", ""),
        (1, "--groups=3 --training.device=cuda", ""),
        (1, "--groups=2 --ranks-per-group=2 --training.device=cpu", ""),
        (0, "--groups=2 --ranks-per-group=2", ""),
    ],
)
def test_a_launch_needs_gpus_for_all_its_groups(
    monkeypatch: pytest.MonkeyPatch, num_gpus: int, flags: str, message: str
) -> None:
    """Otherwise the groups that have a GPU would start, and wait forever for the others."""
    monkeypatch.setattr("outlast.launch.command_line.options.has_driver", lambda: True)
    monkeypatch.setattr("outlast.launch.command_line.options.count_gpus", lambda: num_gpus)
    with pytest.raises(ConfigError, match=message) if message else nullcontext():
        check_gpus(read_options(flags.split()), shards=True)


def test_a_script_waits_for_its_loss_and_not_for_the_backward(monkeypatch: pytest.MonkeyPatch) -> None:
    class OnGpu(torch.Tensor):
        is_cuda = True

    order = list[str]()
    event = SimpleNamespace(record=lambda _: order.append("marked"), synchronize=lambda: order.append("waited"))
    monkeypatch.setattr(torch.cuda, "Event", lambda blocking: event)
    monkeypatch.setattr(torch.cuda, "current_stream", lambda _: None)
    weight, unit = torch.tensor(3.0, requires_grad=True), Microbatch(0, 1.0)
    weight.register_hook(lambda _: order.append("backward"))
    unit.backward(weight.square().as_subclass(OnGpu), 2)
    assert order == ["marked", "backward", "waited"] and (unit.loss, weight.grad) == (18.0, 6.0)


def test_a_thread_sets_its_gpu_before_its_stream_and_waits_for_it_after_an_error(
    two_gpus: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    stream: Any = SimpleNamespace(device=torch.device("cuda", 1), synchronize=lambda: two_gpus.append("waited"))
    monkeypatch.setattr(torch.cuda, "stream", lambda _: nullcontext(two_gpus.append("entered")))
    with pytest.raises(MemoryError), on_stream(stream):
        raise MemoryError
    assert two_gpus == [stream.device, "entered", "waited"]
