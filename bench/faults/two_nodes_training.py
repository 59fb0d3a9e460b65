"""The DDP script of two_nodes.py. It imports transformers, and prints when each step ends.

    two_nodes_training.py STEP_S [CHECKPOINT_INTERVAL]

With an interval, it writes checkpoints of its own, and resumes from them, as a script for torchrun has to.
"""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from transformers import LlamaConfig, LlamaForCausalLM

step_s = float(sys.argv[1])
interval = int(sys.argv[2]) if len(sys.argv) > 2 else 0
dist.init_process_group("gloo")
pids = [None] * dist.get_world_size()
dist.all_gather_object(pids, os.getpid())

torch.manual_seed(0)
config = LlamaConfig.from_dict(
    {"vocab_size": 256, "hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 2}
)
model = torch.nn.parallel.DistributedDataParallel(LlamaForCausalLM(config))
optimizer = torch.optim.AdamW(model.parameters())
first_step = 1
if interval and Path("checkpoint.pt").exists():
    saved = torch.load("checkpoint.pt")
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    first_step = saved["step"] + 1

for step in range(first_step, 10**6):
    tokens = torch.randint(256, (2, 16))
    model(input_ids=tokens, labels=tokens).loss.backward()
    time.sleep(step_s)  # as if a GPU were computing
    optimizer.step()
    optimizer.zero_grad()
    if dist.get_rank() == 0:
        if interval and step % interval == 0:
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, "new.pt")
            Path("new.pt").replace("checkpoint.pt")
        print(f"step {step} ended at {time.time()} in {pids}", flush=True)
