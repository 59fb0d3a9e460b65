"""A custom loop on `outlast.run(mesh=)`, beside the same model unsharded in plain PyTorch: `mesh_loop.py CASE…`.

A case is a mesh with options, such as `dp_shard2-tp2-fsdp`. It trains in the directory CASE, and writes its differences
from plain PyTorch, or the exit code of its rejection, to CASE.json. The ranks have unequal numbers of targets.
With MODE=float in the environment, it uses float accumulation.
"""

import copy
import json
import os
import re
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from safetensors.torch import save_file
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, Schedule1F1B, ScheduleInterleaved1F1B
from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_module, distribute_tensor
from torch.distributed.tensor import parallel as tp

import outlast

if torch.__version__ < (2, 10):  # its stages greet each other with unequal dtypes, which Gloo rejects
    PipelineStage._get_init_p2p_neighbors_ops = lambda _: []

STEPS, MICROBATCHES, ROWS, CLIP = int(os.environ.get("STEPS", "4")), 3, 8, 0.1
TP_PLAN = {  # gives Shard(0), Shard(1), Replicate and plain parameters, and Partial gradients
    "0": lambda: tp.PrepareModuleOutput(output_layouts=Replicate(), desired_output_layouts=Shard(1)),
    "1": tp.SequenceParallel,
    "2": lambda: tp.ColwiseParallel(input_layouts=Shard(1)),
    "4": tp.RowwiseParallel,
}


class Position:
    """State that differs between ranks, and changes the data."""

    def __init__(self):
        self.offset, self.shift = 0, torch.zeros(())

    def advance(self, rank):
        self.offset, self.shift = self.offset + 1 + rank, self.shift + 0.01 * rank

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


class FactoredSGD(torch.optim.Optimizer):
    """An optimizer whose state has other shapes and placements than its parameters."""

    def __init__(self, params):
        super().__init__(params, {})

    @torch.no_grad()
    def step(self):
        for p in (p for p in self.param_groups[0]["params"] if p.grad is not None):
            rows = p.grad.square().sum(-1, keepdim=True)
            if isinstance(rows, DTensor):
                rows = rows.redistribute(placements=[Replicate() if x.is_partial() else x for x in rows.placements])
            self.state[p]["rows"] = rows + self.state[p]["rows"] if self.state[p] else rows
            p.sub_(0.01 * p.grad / (self.state[p]["rows"] + 1e-8).sqrt())


def block(options, width):
    middle = nn.Dropout(0.2) if "noisy" in options else nn.Tanh()
    last = nn.BatchNorm1d(4) if "noisy" in options else nn.Identity()
    return nn.Sequential(
        nn.Identity(), nn.LayerNorm(16), nn.Linear(16, width), middle, nn.Linear(width, 16), nn.Linear(16, 16), last
    )


def batch(number, has_equal_targets=False):
    """Return inputs and labels, some of which are ignored: in microbatch 1, all of the first rank's."""
    generator = torch.Generator().manual_seed(number)
    x = torch.randn(ROWS, 4, 16, generator=generator)
    ignored = torch.rand(ROWS, 4, generator=generator) < 0.3
    ignored[: ROWS // 2] |= number == 1
    return x * (1e4 if number == 7 else 1), x.argmax(2).masked_fill(ignored & (not has_equal_targets), -100)


def is_skipped(number, row):
    """Return whether a case with `omitting` omits a row: all of microbatch 4, and the first rank's in 0 and 8."""
    return number == 4 or (number in (0, 8) and row < ROWS // 2)


def loss_of(logits, labels, reduction="mean"):
    return F.cross_entropy(logits.flatten(0, 1), labels.flatten(), reduction=reduction)


def optimizer_of(model, options):
    if "factored" in options:
        return FactoredSGD(model.parameters())
    if "noisy" in options:
        return torch.optim.AdamW(model.parameters(), lr=0.01)
    return torch.optim.SGD(model.parameters(), lr=0.3, momentum=0.9)  # Adam would hide a wrong scale


def wait_for_heal(case, step):
    """Let a group that was killed restart and heal before the run ends. A heal needs the donor to take steps."""

    def count(kind):
        return sum(f'"kind":"{kind}"' in log.read_text() for log in Path(case, "events").glob("g1.*"))

    deadline = time.monotonic() + 120
    while step >= 5 and count("start") < 2 and time.monotonic() < deadline:
        time.sleep(0.02)
    deadline = time.monotonic() + 0.05 * max(step - 4, 0) ** 1.5
    while step >= 5 and not count("heal") and time.monotonic() < deadline:
        time.sleep(0.02)


def train(case):
    options = case.split("-")
    sizes = {m[1]: int(m[2]) for word in options if (m := re.fullmatch(r"(\D+)(\d)", word))}
    mesh = init_device_mesh("cpu", tuple(sizes.values()), mesh_dim_names=tuple(sizes))
    data_dims = tuple(name for name in sizes if name.startswith("dp"))
    torch.manual_seed(dist.get_rank() if "unseeded" in options else 0)
    model = nn.Sequential(*(block(options, 32 + 4 * i) for i in range(4 if "interleaved" in options else 2)))
    model[1][5].requires_grad_("frozen" not in options)
    oracle = copy.deepcopy(model)
    if "dtensor" in options:  # data parallelism by DTensor alone: the batch is sharded, and the loss is global
        distribute_module(model, mesh)
    for part in model if "tp" in sizes and "misnamed" not in options else ():
        tp.parallelize_module(part, mesh["tp"], {name: style() for name, style in TP_PLAN.items()})
    indices = range(mesh.get_local_rank("pp"), len(model), sizes["pp"]) if "pp" in sizes else ()
    parts = [model[i : i + 1] if "named" in options else model[i] for i in indices] or [model]
    for part in parts if "fsdp" in options else ():
        fully_shard(part, mesh=mesh[data_dims or "tp"])
    if "undeclared" in options:
        mesh = init_device_mesh("cpu", (mesh.size(),), mesh_dim_names=("tp",))
    is_divided = "plain" in options or "divided" in options

    def scaled_loss(logits, labels):
        return loss_of(logits, labels, "sum") * microbatch.scale

    if indices and "undeclared" not in options:
        group, cpu = mesh.get_group("pp"), torch.device("cpu")
        stages = [PipelineStage(p, i, len(model), cpu, group=group) for p, i in zip(parts, indices, strict=True)]
        kind, stages = (ScheduleInterleaved1F1B, stages) if len(stages) > 1 else (Schedule1F1B, stages[0])
        pipeline = kind(stages, 2, loss_of if "plain" in options else scaled_loss, scale_grads=is_divided)
    is_first, is_last = 0 in indices, len(model) - 1 in indices
    expected = [oracle[i : i + 1] if "named" in options else oracle[i] for i in indices] or [oracle]
    model = parts[0] if len(parts) == 1 else nn.ModuleList(parts)
    rows = ROWS // (mesh[data_dims].size() if data_dims else 1)
    data_rank = dist.get_rank() if "mismatched" in options else 0

    if "noisy" in options and indices:
        torch.manual_seed(indices[0])
    optimizer, position, history = optimizer_of(model, options), Position(), []
    others = [position] if "noisy" in options else []
    settings = {"steps": STEPS, "microbatches": MICROBATCHES, "checkpoint_every": STEPS // 2, "mesh": mesh}
    settings |= {"accumulate_in_backward": "fold" in options, "allow_change": os.environ.get("ALLOW", "").split()}
    settings |= {"exact": False} if os.environ.get("MODE") == "float" else {}
    with outlast.run(os.environ.get("RUN", case), model, optimizer, *others, **settings) as run:
        for step in run:
            for microbatch in step:
                own = [index % ROWS for index in microbatch.samples(rows)]
                x, y = (t[own] for t in batch(microbatch.number + data_rank, "plain" in options))
                x, count = x + position.shift + position.offset / 100, int((y >= 0).sum())
                if "deferred" in options:
                    model.set_requires_gradient_sync((microbatch.number + 1) % MICROBATCHES == 0)
                if indices:
                    pipeline.step(*[x] * is_first, target=y if is_last else None, losses=(losses := []))
                    if is_last:
                        total = sum(losses) * count / 2 if "plain" in options else sum(losses) / microbatch.scale
                        microbatch.count(total / max(count, 1), count)
                elif "dtensor" in options:
                    x, y = (distribute_tensor(t, mesh, [Shard(0)]) for t in batch(microbatch.number))
                    count = int((y.full_tensor() >= 0).sum())
                    loss = loss_of(model(x), y, "sum") / count
                    if "unweighted" in options:
                        loss.backward()
                    (microbatch.count if "unweighted" in options else microbatch.backward)(loss, count)
                elif "omitting" in options and is_skipped(microbatch.number, own[0]):
                    microbatch.backward(loss_of(model(x), y), 0)
                elif "plain" in options:
                    (loss_of(model(x), y) / MICROBATCHES).backward()
                elif "unweighted" in options:
                    (loss := loss_of(model(x), y)).backward()
                    microbatch.count(loss, count)
                else:
                    microbatch.backward(loss_of(model(x), y), count)
            history += [step.loss, step.clip(CLIP)]
            optimizer.step()
            optimizer.zero_grad()
            if others:
                position.advance(mesh.get_local_rank(data_dims[0]) if data_dims else 0)
            if "WAITS" in os.environ and run.group == 0:
                wait_for_heal(case, step)
        if not indices and not others and "dtensor" not in options:
            for microbatch in (validation := run.evaluation(2)):
                x, y = (t[[index % ROWS for index in microbatch.samples(rows)]] for t in batch(microbatch.number))
                microbatch.count(loss_of(model(x), y), int((y >= 0).sum()))
            history.append(validation.loss)
    return {} if others or "WAITS" in os.environ else compare(case, parts, oracle, expected, history)


def compare(case, parts, oracle, expected, history):
    """Train the unsharded model in plain PyTorch, and return the largest differences from it."""
    options = case.split("-")
    optimizer, reference = optimizer_of(oracle, options), []

    def mean_loss(numbers, has_equal_targets=False):
        x, y = map(torch.cat, zip(*(batch(number, has_equal_targets) for number in numbers), strict=True))
        return loss_of(oracle(x), y)

    def summed_loss(numbers):
        rows = [(number, row) for number in numbers for row in range(ROWS) if not is_skipped(number, row)]
        x, y = map(torch.stack, zip(*([t[row] for t in batch(number, True)] for number, row in rows), strict=True))
        return loss_of(oracle(x), y) * len(rows) / (ROWS * MICROBATCHES)

    for first in range(0, STEPS * MICROBATCHES, MICROBATCHES):
        numbers = range(first, first + MICROBATCHES)
        loss = summed_loss(numbers) if "omitting" in options else mean_loss(numbers, "plain" in options)
        loss.backward()
        reference += [loss.item(), nn.utils.clip_grad_norm_(oracle.parameters(), CLIP).item()]
        optimizer.step()
        optimizer.zero_grad()
    reference += [] if "pp" in case or "dtensor" in case else [mean_loss(range(2)).item()]
    pairs = zip(nn.ModuleList(parts).parameters(), nn.ModuleList(expected).parameters(), strict=True)
    off = torch.stack([((p.full_tensor() if isinstance(p, DTensor) else p) - q).abs().max() for p, q in pairs]).max()
    dist.all_reduce(off := off.detach(), dist.ReduceOp.MAX)
    if dist.get_rank() == 0:
        save_file(oracle.state_dict(), f"{case}.safetensors")
    errors = [abs(a / b - 1) for a, b in zip(history, reference[-len(history) :], strict=True)]
    return {"weights": off.item(), "losses and norms": torch.tensor(errors).max().item()}


dist.init_process_group("gloo")
for name in sys.argv[1:]:
    try:
        result = train(name)
    except SystemExit as e:
        if len(sys.argv) == 2:
            raise
        result = {"code": e.code}
    if dist.get_rank() == 0:
        Path(f"{name}.json").write_text(json.dumps(result))
