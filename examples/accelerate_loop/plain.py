"""Fit a small network to a noisy function with Accelerate."""

import torch
import torch.nn.functional as F
from accelerate import Accelerator
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

EPOCHS, BATCH_SIZE = 5, 16

accelerator = Accelerator(gradient_accumulation_steps=4, log_with="tensorboard", project_dir="logs")
accelerator.init_trackers("regression")

torch.manual_seed(0)
inputs = torch.randn(2000, 8)
targets = inputs.sin().sum(1, keepdim=True) + 0.1 * torch.randn(2000, 1)
loader = DataLoader(TensorDataset(inputs, targets), BATCH_SIZE)
model = nn.Sequential(nn.Linear(8, 64), nn.GELU(), nn.Linear(64, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)

step = 0
for _ in range(EPOCHS):
    for x, y in loader:
        with accelerator.accumulate(model):
            loss = F.mse_loss(model(x), y)
            accelerator.backward(loss)
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            step += 1
            accelerator.log({"loss": loss.item()}, step=step)

accelerator.save_state("final")
accelerator.end_training()
