"""Train a small byte-level GPT on the source code of Python's standard library."""

import sys
import sysconfig
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn

import outlast

STEPS = int(sys.argv[1]) if len(sys.argv) > 1 else 300
MICROBATCHES, BATCH_SIZE, CONTEXT = 4, 8, 64
WIDTH, HEADS, LAYERS, DROPOUT = 128, 4, 2, 0.1
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"

files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
text = torch.frombuffer(bytearray(b"".join(file.read_bytes() for file in files)), dtype=torch.uint8)


def get_batch():
    starts = torch.randint(len(text) - CONTEXT, (BATCH_SIZE, 1))
    rows = text[starts + torch.arange(CONTEXT + 1)].long().to(DEVICE)
    return rows[:, :-1], rows[:, 1:]


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.before_attention, self.before_mlp = nn.LayerNorm(WIDTH), nn.LayerNorm(WIDTH)
        self.qkv, self.project = nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH))
        self.dropout = nn.Dropout(DROPOUT)

    def forward(self, x):
        heads = self.qkv(self.before_attention(x)).unflatten(-1, (3, HEADS, -1))
        q, k, v = heads.permute(2, 0, 3, 1, 4)
        attention = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.dropout(self.project(attention.transpose(1, 2).flatten(2)))
        return x + self.dropout(self.mlp(self.before_mlp(x)))


class GPT(nn.Module):
    def __init__(self):
        super().__init__()
        self.bytes, self.places = nn.Embedding(256, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        self.blocks = nn.Sequential(*(Block() for _ in range(LAYERS)))
        self.norm, self.head = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 256)

    def forward(self, x):
        x = self.bytes(x) + self.places.weight[: x.shape[1]]
        return self.head(self.norm(self.blocks(x)))


torch.manual_seed(1)
model = GPT().to(DEVICE)
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3, weight_decay=0.1)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)

with outlast.run("runs/own_loop", model, optimizer, scheduler, steps=STEPS, microbatches=MICROBATCHES) as run:
    for step in run:
        for _ in step:
            x, y = get_batch()
            loss = F.cross_entropy(model(x).flatten(0, 1), y.flatten())
            (loss / MICROBATCHES).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        if step % 20 == 0 and run.is_leader:
            print(f"step {step}: loss {step.loss:.3f}, learning rate {scheduler.get_last_lr()[0]:.1e}")

if run.is_leader:
    torch.save(model.state_dict(), "gpt.pt")
