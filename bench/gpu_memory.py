"""Print the peak bytes of tensors per parameter for gpu.py: `python gpu_memory.py plain|outlast`. Uses a GPU if any."""

import json
import sys
import tempfile
from pathlib import Path

import torch
from torch import nn

import outlast

STEPS, MICROBATCHES = 3, 2
# The model must dwarf the scratch buffers for one chunk of the sums, which take 5 MB on a CPU however small it is.
device, width = ("cuda", 2048) if torch.cuda.is_available() else ("cpu", 512)


def train(is_plain: bool, run_dir: str) -> int:
    """Train a model with negligible activations for a few steps. Return its number of parameters."""
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(width, width, bias=False, device=device) for _ in range(48)))
    optimizer, x = torch.optim.AdamW(model.parameters(), fused=True), torch.randn(4, width, device=device)
    if is_plain:
        for _ in range(STEPS):
            for _ in range(MICROBATCHES):
                model(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
    else:
        with outlast.run(
            run_dir, model, optimizer, steps=STEPS, microbatches=MICROBATCHES, accumulate_in_backward=True
        ) as run:
            for step in run:
                for microbatch in step:
                    microbatch.backward(model(x).sum(), len(x))
                optimizer.step()
                optimizer.zero_grad()
    return sum(p.numel() for p in model.parameters())


def main() -> None:
    is_plain = sys.argv[1] == "plain"
    with tempfile.TemporaryDirectory(prefix="outlast-gpu-") as scratch:
        if device == "cuda":
            size, peak = train(is_plain, f"{scratch}/run"), torch.cuda.max_memory_allocated()
        else:  # only the profiler reports the CPU allocator's total
            with torch.profiler.profile(profile_memory=True) as profile:
                size = train(is_plain, f"{scratch}/run")
            profile.export_chrome_trace(str(trace := Path(scratch, "trace.json")))
            events = json.loads(trace.read_text())["traceEvents"]
            peak = max(e["args"]["Total Allocated"] for e in events if e.get("name") == "[memory]")
    print(f"bytes per parameter: {peak / size:.1f}")


if __name__ == "__main__":
    main()
