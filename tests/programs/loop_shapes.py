"""Training loops of several shapes, each as plain PyTorch and on `outlast.run`.

    [SHARDED=1] [MOMENTS=…] loop_shapes.py SHAPE

Every function returns the tensors and values that the two versions must agree on. `interrupt` is called in each update.
"""

import os
import sys
import time

import torch
from struck import inject_fault
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

import outlast
from outlast.config.context.launch_context import launch_context


def ignore(step):
    pass


def setup(batch_norm=True):
    """Return a model and a loader of 5 batches, of which the last is short."""
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Linear(4, 6), nn.BatchNorm1d(6) if batch_norm else nn.Identity(), nn.Tanh(), nn.Linear(6, 1)
    )
    if os.environ.get("SHARDED"):
        fully_shard(model[0])
    x = torch.randn(36, 4)
    return model, DataLoader(TensorDataset(x, x.sum(1, keepdim=True).sin()), 8)


def groups_of(loader, size):
    batches = list(loader)
    return [batches[i : i + size] for i in range(0, len(batches), size)]


def epochs(run_dir=None, interrupt=ignore, count=3, **options):
    """Accumulation with a short last step, a scheduler stepped above the step loop, and a best score."""
    model, loader = setup()
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    scheduler, best, history = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7), None, []

    def start():
        model.train()
        optimizer.param_groups[0]["momentum"] *= 0.9

    def finish(epoch, total):
        nonlocal best
        model.eval()
        with torch.no_grad():
            score = F.mse_loss(model(loader.dataset.tensors[0]), loader.dataset.tensors[1]).item()
        best = min(best or score, score)
        history.append([epoch + 0, total])
        scheduler.step()

    if run_dir is None:
        for epoch in range(1, count + 1):
            start()
            total = 0.0
            for i, batches in enumerate(groups_of(loader, 2)):
                for x, y in batches:
                    loss = F.mse_loss(model(x), y) / 2
                    loss.backward()
                    total += i * loss.item()
                optimizer.step()
                optimizer.zero_grad()
            finish(epoch, total)
    else:
        options = {"data": loader, "epochs": count, "microbatches": 2, "variables": lambda: (best, history), **options}
        with outlast.run(run_dir, model, optimizer, scheduler, **options) as run:
            for epoch in run.epochs(start=1):
                start()
                total = 0.0
                for i, step in epoch.steps(lambda: total):  # noqa: B023
                    for x, y in step:
                        (F.mse_loss(model(x), y) / 2).backward()
                    total += i * step.loss
                    optimizer.step()
                    optimizer.zero_grad()
                    interrupt(step)
                finish(epoch, total)
    return model.state_dict() | {"best": torch.tensor(best), "history": torch.tensor(history)}


def breaks(run_dir=None, interrupt=ignore, **options):
    """`break` above the microbatches in odd epochs, below them in even ones, and out of the epoch loop."""
    model, loader = setup()
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)

    def train(epochs, steps_of):
        for epoch in epochs:
            for i, step in steps_of(epoch):
                if epoch % 2 and i == 3:
                    break
                optimizer.zero_grad()
                for x, y in step:
                    F.mse_loss(model(x), y).backward()
                optimizer.step()
                interrupt(step)
                if not epoch % 2 and i == 1:
                    break
            scheduler.step()
            if epoch == 3:
                break

    if run_dir is None:
        train(range(9), lambda epoch: enumerate(groups_of(loader, 1)))
    else:
        with outlast.run(run_dir, model, optimizer, scheduler, data=loader, epochs=9, **options) as run:
            train(run.epochs(), lambda epoch: epoch.steps())
    return model.state_dict() | {"lr": torch.tensor(scheduler.get_last_lr())}


def recurrent(run_dir=None, interrupt=ignore, **options):
    """A hidden state that is carried through each epoch, and a handwritten update with an annealed rate."""
    torch.manual_seed(0)
    model, text, lr = nn.LSTM(3, 3), torch.randn(21, 2, 3), 0.5
    starts = range(0, 20, 5)

    def train(epochs, steps_of):
        nonlocal lr
        for epoch in epochs:
            hidden = torch.zeros(1, 2, 3), torch.zeros(1, 2, 3)
            for _, step in steps_of(epoch, lambda: hidden):  # noqa: B023
                for start in step:
                    model.zero_grad()
                    output, hidden = model(text[start : start + 5], tuple(h.detach() for h in hidden))
                    F.mse_loss(output, text[start + 1 : start + 6]).backward()
                for p in model.parameters():
                    p.data.add_(p.grad, alpha=-lr)
                interrupt(step)
            lr /= 2

    if run_dir is None:
        train(range(3), lambda *_: enumerate(groups_of(starts, 1)))
    else:
        with outlast.run(run_dir, model, data=starts, epochs=3, variables=lambda: lr, **options) as run:
            train(run.epochs(), lambda epoch, variables: epoch.steps(variables))
    return model.state_dict()


def adversarial(run_dir=None, interrupt=ignore, **options):
    """A discriminator phase in every step, and a generator phase in two of three. Each clears its own gradients."""
    critic, loader = setup()
    generator = nn.Sequential(nn.Linear(1, 4), nn.BatchNorm1d(4))
    optimizers = [torch.optim.SGD(m.parameters(), 0.1, momentum=0.5) for m in (critic, generator)]

    def train(steps):
        for i, step in steps:
            critic.zero_grad()
            for x, y in step:
                F.softplus(-critic(x)[:2]).mean().backward()
                F.softplus(critic(generator(y))[:2]).mean().backward()
            optimizers[0].step()
            interrupt(step)
            if i % 3:
                generator.zero_grad()
                for _, y in step:
                    (1000 * F.softplus(-critic(generator(y))[:2]).mean()).backward()
                nn.utils.clip_grad_norm_(generator.parameters(), 0.5)
                optimizers[1].step()

    if run_dir is None:
        train(enumerate(groups_of(loader, 2) * 4, 1))
    else:
        with outlast.run(
            run_dir, critic, generator, *optimizers, data=loader, epochs=4, microbatches=2, **options
        ) as run:
            train((step, step) for step in run)
    return critic.state_dict() | generator.state_dict(prefix="generator.")


def half_precision(run_dir=None, interrupt=ignore, **options):
    """A `GradScaler` for two optimizers. Its scale grows quickly, so that the gradients of one or both overflow."""
    model, loader = setup(batch_norm=False)
    optimizers = [torch.optim.SGD(model[i].parameters(), 0.1, momentum=0.5) for i in (0, 3)]
    scaler, scales = torch.amp.GradScaler("cpu", init_scale=2.0**20, growth_factor=8, growth_interval=2), []

    def train(steps):
        for step in steps:
            for x, y in step:
                with torch.autocast("cpu", torch.float16):
                    loss = F.mse_loss(model(x), y) / 2
                scaler.scale(loss).backward()
            for optimizer in optimizers:
                scaler.step(optimizer)
                optimizer.zero_grad()
            scaler.update()
            scales.append(scaler.get_scale())
            interrupt(step)

    if run_dir is None:
        train(groups_of(loader, 2) * 6)
    else:
        options = {"data": loader, "epochs": 6, "microbatches": 2, "variables": lambda: scales, **options}
        with outlast.run(run_dir, model, *optimizers, scaler, **options) as run:
            train(run)
    return model.state_dict() | {"scales": torch.tensor(scales).log2()}


SHAPES = {shape.__name__: shape for shape in (epochs, breaks, recurrent, adversarial, half_precision)}


def inject(step):
    time.sleep(float(os.environ.get("PACE", 0)))
    inject_fault(launch_context.group, step, "update")


if __name__ == "__main__":
    SHAPES[sys.argv[1]]("run", inject)
