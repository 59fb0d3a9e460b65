"""How often the host waits for the GPU: once per microbatch, and a fixed number of times per step and per chunk."""

import json
from pathlib import Path

import pytest
import torch
from runs import settings
from simgpu.library import counters
from simgpu.runner import Runner

import outlast
from outlast.errors import EXIT_OK
from outlast.programs.effects.program_watch import StateWatch
from outlast.programs.state.tracking.snapshot import array_hash

STEPS = 5


def test_waits_of_the_trainer_on_two_groups(gpu: Runner, tmp_path: Path) -> None:
    flags = settings(
        job__trainer="counts_waits:CountsWaits",
        training__steps=STEPS,
        metrics__digest_every=0,
        fault_tolerance__min_replica_size=2,
        fault_tolerance__recheck=0,
    )
    result = gpu.outlast("launch", "--groups=2", "--run-dir=run", "--page=off", *flags, cwd=tmp_path)
    assert result.code == EXIT_OK and result.backward_kernels, result.output
    for group in range(2):
        steps = json.loads((tmp_path / f"waits-{group}.json").read_text())
        assert len(steps) == STEPS
        for step in steps[1:-1]:  # the first step also checks the code, and the last computes a digest
            assert step["chunks"] > 2
            assert step["waits"] == {
                "wait_for_previous": step["microbatches"],
                "MainThread": 5,
                "slice_digest": 1,
                "background exchange": step["chunks"] + 1,
                "exchange": 2 * step["chunks"],  # for Gloo's copies to the host
            }


def count_waits(microbatches: int, accumulate_in_backward: bool) -> int:
    """Return the waits in the last but one step of a custom loop."""
    model = torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(3))).cuda()
    optimizer, totals = torch.optim.AdamW(model.parameters()), list[int]()
    options = {"steps": STEPS, "microbatches": microbatches, "accumulate_in_backward": accumulate_in_backward}
    with outlast.run("run", model, optimizer, untracked=["totals"], **options) as run:
        for step in run:
            totals.append(counters().host_waits)
            for microbatch in step:
                microbatch.backward(model(torch.randn(2, 4, device="cuda")).square().mean(), 2)
            optimizer.step()
            optimizer.zero_grad()
    return totals[-1] - totals[-2]


@pytest.mark.parametrize("accumulate_in_backward", [True, False])
def test_a_custom_loop_waits_once_per_microbatch(accumulate_in_backward: bool, gpu: Runner, tmp_path: Path) -> None:
    """That wait is for the loss. Accumulating the gradient adds none."""
    few, many = (gpu.call(count_waits, n, accumulate_in_backward, cwd=tmp_path / str(n)).value for n in (2, 5))
    assert many - few == 5 - 2


def check_for_changes() -> tuple[int, list[str]]:
    """Return the waits in an evaluation's check of an unchanged program, and what a check finds after some writes."""
    model = torch.nn.Sequential(torch.nn.Linear(4, 100), torch.nn.BatchNorm1d(100), torch.nn.Linear(100, 100)).cuda()
    values = [torch.randn(9000), torch.randn(3, 2).T.bfloat16(), torch.tensor(True), torch.randn(2) * 1j]
    bank = [value.cuda() for value in values]
    with outlast.run("run", model, steps=1) as run:
        for step in run:
            for _ in step:
                model[0].weight.sum().backward()
            watch = StateWatch(run._loop.tracker.program, {}, {})
            before = counters().host_waits
            assert all(change.is_new_variable for change in watch.changes())
            num_waits = counters().host_waits - before
            bank[0].data[7] += 1
            model[1].running_mean.data[3] += 1
            names = sorted(change.name for change in watch.changes() if not change.is_new_variable)
    assert [*map(array_hash, bank[1:])] == [*map(array_hash, values[1:])]
    return num_waits, names


def test_a_check_in_an_evaluation_waits_once(gpu: Runner, tmp_path: Path) -> None:
    num_waits, names = gpu.call(check_for_changes, cwd=tmp_path).value
    assert names == ["check_for_changes().bank[0]", "model.1._buffers['running_mean']"]
    assert num_waits == 1
