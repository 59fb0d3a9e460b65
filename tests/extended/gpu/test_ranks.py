"""Groups with several ranks on one host: which GPUs they use, and in which order NCCL adds their values."""

import pytest

SCRIPT = """
import os, sys, torch, outlast
import torch.distributed as dist

dist.init_process_group("nccl")
by_rank = "by-rank" in sys.argv
torch.cuda.set_device(dist.get_rank() % torch.cuda.device_count() if by_rank else int(os.environ["LOCAL_RANK"]))

if "other-ring" in sys.argv and os.environ["OUTLAST_GROUP"] == "1":
    all_reduce = dist.all_reduce

    def add_in_reverse(tensor, *args, **kwargs):
        if args or kwargs or not tensor.is_floating_point():
            return all_reduce(tensor, *args, **kwargs)
        terms = [torch.empty_like(tensor) for _ in range(3)]
        dist.all_gather(terms, tensor)
        tensor.copy_(terms[2] + terms[1] + terms[0])

    dist.all_reduce = add_in_reverse

torch.manual_seed(0)
model = torch.nn.Linear(4, 1).cuda()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with outlast.run("run", model, optimizer, steps=2) as run:
    for step in run:
        for _ in step:
            model(torch.randn(2, 4, device="cuda")).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
"""


def launch(gpu, directory, ranks, option, min_groups=2):
    (directory / "train.py").write_text(SCRIPT)
    flags = [f"--data-parallel={2 * ranks}", f"--ranks-per-group={ranks}", "--run-dir=run", "--page=off"]
    flags += [f"--fault_tolerance.min_replica_size={min_groups}", "--", option]
    return gpu.outlast("launch", "train.py", *flags, cwd=directory, gpus=2 * ranks)


@pytest.mark.timing
def test_a_rank_on_another_groups_gpu_is_named(gpu, tmp_path):
    result = launch(gpu, tmp_path, 2, "by-rank")
    assert result.code == 0, result.output
    assert result.output.count("rank 0 of this group was given cuda:2, but its model is on cuda:0") == 1


@pytest.mark.timing
def test_groups_that_add_alike_train_without_a_warning(gpu, tmp_path):
    result = launch(gpu, tmp_path, 3, "same-ring")
    assert result.code == 0 and "another group" not in result.output, result.output


@pytest.mark.timing
def test_a_group_that_adds_in_another_order_is_rejected(gpu, tmp_path):
    result = launch(gpu, tmp_path, 3, "other-ring", min_groups=1)
    assert "NCCL adds in another order here than there" in result.output, result.output
    assert "--fault_tolerance.mixed_hardware" in result.output
