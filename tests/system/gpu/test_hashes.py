"""Hashes that are compared depend on the bytes alone, and a stored run is verified with the hashes that it has.

Release 0.2.0 wrote `tests/data/gpu_run` on the simulated GPU, with `STOP_AT=2 python paged_optimizer.py`.
"""

from pathlib import Path

import torch
from simgpu.library import counters
from simgpu.runner import Runner
from torch import nn

from outlast.config import Settings
from outlast.core.checkpoint import state_dict
from outlast.core.gradients.numerics import tensor_hash
from outlast.core.parallel import Ranks
from outlast.core.run_dir.run_identity import FROZEN, INITIAL_STATE, differences, rehashed_like
from outlast.programs.state.constant_tensors import content_hashes
from outlast.programs.state.fingerprint.custom_loop import experiment_fingerprint


def compare_devices() -> None:
    tensor_hash._CHUNK = 3000
    on_host = {str(size): torch.randn(size).to(torch.bfloat16) for size in (0, 1, 7, 64, 50_001)}
    on_gpu = {name: t.cuda() for name, t in on_host.items()}
    for choice in (False, True):
        assert content_hashes(on_host, choice) == content_hashes(on_gpu, choice)
    for name, t in on_host.items():
        waits = counters().host_waits
        found = state_dict.digest(on_gpu | {name: t})
        assert counters().host_waits == waits + 1
        assert found == state_dict.digest(on_gpu)
        other = t.new_full([len(t) or 1], 100)  # a random number in bfloat16 may well be 1, but never 100
        assert found != state_dict.digest(on_gpu | {name: other})
        assert state_dict.fast_digest(on_gpu | {name: t}, Ranks()) == state_dict.fast_digest(on_gpu, Ranks())


def test_moving_a_tensor_changes_no_hash(gpu: Runner, tmp_path: Path) -> None:
    result = gpu.call(compare_devices, cwd=tmp_path)
    assert result.code == 0, result.output


def compare_fingerprints() -> None:
    model = nn.Sequential(nn.Linear(512, 512).requires_grad_(False), nn.Linear(512, 512))

    def fingerprint(on_gpu: bool | None = None) -> dict[str, object]:
        return experiment_fingerprint(Settings(), 1, 0, model, [], on_gpu)

    stored = [fingerprint()]
    model.cuda()
    before = counters().bytes_to_host
    stored.append(fingerprint())
    assert counters().bytes_to_host - before == 4 * 16, "one hash of each tensor"
    for expected in (set(), {FROZEN, INITIAL_STATE}):
        for device in ("cpu", "cuda"):
            model.to(device)
            for each in stored:
                assert differences(each, rehashed_like(each, fingerprint(), fingerprint)).keys() == expected
        model[0].weight.data[7, 7] += 1


def test_a_fingerprint_stays_on_the_gpu_and_is_verified_on_any_device(gpu: Runner, tmp_path: Path) -> None:
    result = gpu.call(compare_fingerprints, cwd=tmp_path)
    assert result.code == 0, result.output
