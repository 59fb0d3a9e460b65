"""An Accelerate loop in float16 skips the same steps and has the same weights as without outlast."""

import pytest
import torch
from torch.utils.data import DataLoader

import outlast


def train(is_plain):
    from accelerate import Accelerator

    accelerator = Accelerator(mixed_precision="fp16", gradient_accumulation_steps=2)
    torch.manual_seed(0)
    model, loader = torch.nn.Linear(4, 1), DataLoader(5 * torch.randn(96, 4), 4)
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)

    def update():
        if accelerator.sync_gradients:
            accelerator.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()

    if is_plain:
        for x in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(x).square().mean())
                update()
    else:
        options = {"data": loader, "epochs": 1, "accelerator": accelerator}
        with outlast.run("run", model, optimizer, scheduler, **options) as run:
            for step in run:
                for x in step:
                    with accelerator.accumulate(model):
                        accelerator.backward(model(x).square().mean())
                update()
    return [accelerator.scaler.get_scale(), scheduler.scheduler.last_epoch, *model.weight[0].tolist()]


def test_overflows_are_those_of_the_plain_loop(gpu, tmp_path):
    plain, ported = (gpu.call(train, is_plain, cwd=tmp_path) for is_plain in (True, False))
    assert 0 < plain.value[1] < 12, "some steps overflow, and some don't"
    assert ported.value == pytest.approx(plain.value, rel=2e-3) and "warning" not in ported.output
