"""Measure the built-in trainer's FLOP rate as a fraction of this machine's GEMM rate.

    python bench/gemm.py --dtype float32
    python bench/gemm.py --dtype bfloat16 --compile

The GEMM rate is measured in the same process and thread, on the model's own matrix shapes: one forward and two backward
products per weight. A step's FLOPs are those of `flops_per_token`: 6 per weight and token, plus attention over all
positions. `share_causal` excludes the masked half of attention. The two measurements are interleaved and their medians
compared, so background load affects both equally. Prints one JSON line.
"""

import argparse
import json
import statistics
import tempfile
import time
from collections import Counter
from pathlib import Path

import torch
from step import BackgroundLoadMeter, Workload, make_corpus, settings

from outlast.events import NullEventLog
from outlast.trainer import Trainer
from outlast.trainer.config import load_config
from outlast.trainer.models import Llama, flops_per_token

WARMUP = 3


def gemm_shapes(model: Llama, tokens: int) -> Counter[tuple[int, int, int]]:
    """Count the model's linear layers by matrix shape: (tokens, input features, output features)."""
    counts: Counter[tuple[int, int, int]] = Counter()
    for module in model.modules():
        if isinstance(module, torch.nn.Linear):
            counts[tokens, module.in_features, module.out_features] += 1
    return counts


def time_gemms(shapes: Counter[tuple[int, int, int]], dtype: torch.dtype) -> float:
    """Return the total time of one step's matrix products, timing each shape separately."""
    total = 0.0
    for (m, k, n), count in shapes.items():
        x, w, g = (torch.randn(*size, dtype=dtype) for size in ((m, k), (n, k), (m, n)))
        started = 0.0
        for _ in range(2):  # the first pass warms up the caches
            started = time.perf_counter()
            torch.mm(x, w.t())
            torch.mm(g, w)
            torch.mm(g.t(), x)
        total += count * (time.perf_counter() - started)
    return total


def time_step(trainer: Trainer) -> float:
    """Time one complete training step."""
    started = time.perf_counter()
    trainer.train_step()
    return time.perf_counter() - started


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--dtype", choices=["float32", "bfloat16"], default="float32")
    parser.add_argument("--compile", action="store_true")
    parser.add_argument("--batch", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=10)
    options = parser.parse_args()
    torch.set_num_threads(1)
    dtype = torch.bfloat16 if options.dtype == "bfloat16" else torch.float32
    work = Workload(batch=options.batch, steps=WARMUP + options.rounds + 1, dtype=options.dtype)
    with tempfile.TemporaryDirectory(prefix="outlast_gemm_") as out:
        directory = Path(out)
        make_corpus(directory, work.vocab)
        overrides = [*settings(work, directory / "corpus"), f"--job.run_dir={directory / 'run'}"]
        (directory / "run").mkdir()
        config = load_config(None, [*overrides, "--compile.enable"] if options.compile else overrides)
        trainer = Trainer(config, NullEventLog(group=0, life="gemm", rank=0))
        assert isinstance(trainer.model, Llama)
        for _ in range(WARMUP):
            time_step(trainer)
        tokens = work.batch * work.seq
        shapes = gemm_shapes(trainer.model, tokens)
        gemm_flops = sum(6 * m * k * n * count for (m, k, n), count in shapes.items())
        flops = flops_per_token(trainer.model, work.seq) * tokens
        meter = BackgroundLoadMeter()
        pairs = [(time_gemms(shapes, dtype), time_step(trainer)) for _ in range(options.rounds)]
        others = meter.share()
    gemm, step = (statistics.median(p[i] for p in pairs) for i in (0, 1))
    causal = flops - 6 * work.layers * work.dim * work.seq * tokens
    minima = [min(p[i] for p in pairs) for i in (0, 1)]
    print(
        json.dumps(
            {
                "share": round(flops / step / (gemm_flops / gemm), 3),
                "share_causal": round(causal / step / (gemm_flops / gemm), 3),
                "share_of_minima": round(flops / minima[1] / (gemm_flops / minima[0]), 3),
                "gemm_gflops": round(gemm_flops / gemm / 1e9, 1),
                "step_gflops": round(flops / step / 1e9, 1),
                "step_s": round(step, 4),
                "dtype": options.dtype,
                "compile": options.compile,
                "batch": options.batch,
                "threads": 1,
                "others": others,
            }
        )
    )


if __name__ == "__main__":
    main()
