"""The simulator catches a process group that is bound to the wrong GPU."""

from pathlib import Path

import torch
import torch.distributed as dist
from simgpu.runner import Runner

CHECKED = {"SIMGPU_CHECK_BINDING": "1"}


def connect_on_another_gpu(has_device_id: bool) -> None:
    torch.cuda.set_device(2)
    device_id = torch.device("cuda", 2) if has_device_id else None
    dist.init_process_group("nccl", rank=0, world_size=1, store=dist.HashStore(), device_id=device_id)


def test_the_simulator_catches_a_wrong_gpu(gpu: Runner, tmp_path: Path) -> None:
    options = {"cwd": tmp_path, "gpus": 4, "env": CHECKED | {"LOCAL_RANK": "1"}}
    assert "is bound to device cuda:1" in gpu.call(connect_on_another_gpu, False, **options).error
    assert gpu.call(connect_on_another_gpu, True, **options).value is None
