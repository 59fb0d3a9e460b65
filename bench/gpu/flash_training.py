"""A loop that trains a model with a head size of 256. Its argument is the attention implementation."""

import sys

import torch
from transformers import AutoModelForCausalLM, LlamaConfig

import outlast

torch.manual_seed(0)
sizes = {"hidden_size": 256, "intermediate_size": 256, "num_hidden_layers": 1, "num_attention_heads": 2}
config = LlamaConfig(vocab_size=256, head_dim=256, **sizes)
model = AutoModelForCausalLM.from_config(config, attn_implementation=sys.argv[1], dtype=torch.bfloat16).cuda()
optimizer = torch.optim.AdamW(model.parameters())

with outlast.run("runs/gpu_flash", model, optimizer, steps=4) as run:
    for step in run:
        for _ in step:
            tokens = torch.randint(256, (2, 512), device="cuda")
            model(tokens, labels=tokens, use_cache=False).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
