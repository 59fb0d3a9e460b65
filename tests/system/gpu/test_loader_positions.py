"""An observed loader pins its batches, and a wrapper that reads ahead gets the GPU's random numbers again."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import torch
from loader_scripts import LOADERS, check_resumes, in_epochs, prefetched
from simgpu.runner import Runner


def augmented_on_gpu(loader: Any) -> Iterator[torch.Tensor]:
    for batch in loader:
        assert batch.is_pinned()
        yield batch.cuda() + torch.rand((), device="cuda")


def resume_with_pinned_batches() -> None:
    torch.cuda.init()
    script = in_epochs(lambda loader, _: prefetched(augmented_on_gpu(loader)))
    check_resumes(script, partial(LOADERS["shuffled"], 6, num_workers=1, pin_memory=True), every=20, offset=16)


def test_a_prefetcher_on_the_gpu_resumes(gpu: Runner, tmp_path: Path) -> None:
    assert gpu.call(resume_with_pinned_batches, cwd=tmp_path).value is None
