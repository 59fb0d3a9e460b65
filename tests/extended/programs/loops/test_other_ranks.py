"""A script with its own loops is resumed on another number of ranks."""

import itertools
import json
from pathlib import Path

import pytest

from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED
from tests.system.programs.loops.test_launch import launch, write

DDP = """
import json
torch.distributed.init_process_group("gloo")
rank, world = torch.distributed.get_rank(), torch.distributed.get_world_size()
model = nn.parallel.DistributedDataParallel(model)
"""
LOOPS = """
step = 0
for epoch in range(2):
    seen = []
    START_OF_EPOCH
    for x in HEADER:
        update(torch.randn(4, 4) + x[0])
        seen += x.tolist()
        step += 1
        fault(step == 2, number=signal.SIGTERM)
        fault(step == 8, "kill")
    with open(f"seen-{epoch}-{rank}", "w") as file:
        json.dump(seen, file)
finish(model)
torch.distributed.destroy_process_group()
"""
SAMPLER = "loader = DataLoader(range(48), 4, sampler=torch.utils.data.DistributedSampler(range(48)))"


def resume(directory: Path, text: str, before: int, after: int) -> tuple[int, str]:
    """Stop a script in its second step, and resume it on other ranks, which are killed in its eighth."""
    write(directory, text)
    code, out = launch(directory, f"--ranks-per-group={before}")
    assert code == EXIT_STOPPED, out
    return launch(directory, f"--ranks-per-group={after}", "--allow-change=ranks")


def script(setup: str = "", start_of_epoch: str = "", header: str = "loader") -> str:
    return DDP + setup + LOOPS.replace("START_OF_EPOCH", start_of_epoch).replace("HEADER", header)


def samples(directory: Path, epoch: int, num_ranks: int) -> list[list[int]]:
    return [json.loads((directory / "host" / f"seen-{epoch}-{rank}").read_text()) for rank in range(num_ranks)]


@pytest.mark.parametrize(
    ("text", "before", "after"),
    [
        (script(SAMPLER, "loader.sampler.set_epoch(epoch)"), 1, 2),
        (script(start_of_epoch=SAMPLER), 2, 3),
        (script(header="torch.randperm(48)[rank::world].split(4)"), 3, 1),
    ],
    ids=["sampler", "sampler of each epoch", "shared shuffle"],
)
def test_the_new_ranks_divide_the_whole_epoch(tmp_path: Path, text: str, before: int, after: int) -> None:
    code, out = resume(tmp_path, text, before, after)
    assert code == EXIT_OK and "verified the resume" in out and "warning:" not in out, out
    assert f"the number of ranks has changed from {before} to {after}, so the newest weights continue" in out
    for epoch in range(2):
        assert sorted(itertools.chain(*samples(tmp_path, epoch, after))) == [*range(48)]


@pytest.mark.parametrize(
    "text",
    [
        script("torch.manual_seed(rank)", header="torch.randint(10**9, (6, 4))"),
        script("own = np.random.default_rng(rank)", "", "range(6)").replace(
            "        update(", "        x = torch.tensor(own.integers(10**9, size=4))\n        update("
        ),
    ],
    ids=["global", "private"],
)
def test_ranks_with_seeds_of_their_own_keep_drawing_different_samples(tmp_path: Path, text: str) -> None:
    code, out = resume(tmp_path, text, 1, 2)
    assert code == EXIT_OK and "verified the resume" in out, out
    drawn = [each for epoch in range(2) for of_rank in samples(tmp_path, epoch, 2) for each in of_rank]
    assert len({*drawn}) == len(drawn) == 96


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            script("start = 100 * rank", header="range(6)").replace(
                "        update(torch.randn(4, 4) + x[0])",
                "        start += 4\n        x = torch.arange(start, start + 4)\n        update(torch.eye(4) * x)",
            ),
            "all ranks have the same batch",
        ),
        (
            script(SAMPLER).replace(
                "model = nn.parallel.DistributedDataParallel(model)",
                "torch.distributed.fsdp.fully_shard(model); optimizer = torch.optim.AdamW(model.parameters())",
            ),
            "sharded over 2 ranks",
        ),
    ],
    ids=["position in a variable", "sharded model"],
)
def test_state_that_belongs_to_each_rank_is_rejected(tmp_path: Path, text: str, message: str) -> None:
    code, out = resume(tmp_path, text, 2, 3)
    assert code == EXIT_REFUSED and message in out, out


def test_an_optimizer_that_divides_the_parameters_among_new_ranks_is_rejected(tmp_path: Path) -> None:
    setup = """
from torch.distributed.optim import ZeroRedundancyOptimizer
optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=0.01)
"""
    code, out = resume(tmp_path, script(setup + SAMPLER), 1, 2)
    assert code == EXIT_REFUSED and "sharded over 1 rank," in out, out


def test_weights_that_differ_between_the_ranks_need_a_permission(tmp_path: Path) -> None:
    """Nothing shows whether they are shards. Buffers that differ, as in the tests above, need none."""
    text = script(SAMPLER).replace("model = nn.parallel.DistributedDataParallel(model)", "")
    code, out = resume(tmp_path, text, 2, 3)
    assert code == EXIT_REFUSED and "for each of 2 ranks" in out and "rank_state" in out, out
    code, out = launch(tmp_path, "--ranks-per-group=3", "--allow-change=ranks", "--allow-change=rank_state")
    assert code == EXIT_OK and "verified the resume" in out, out
