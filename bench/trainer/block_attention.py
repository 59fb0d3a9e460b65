"""Time a microbatch's forward and backward pass with and without `model.block_attention`, on one CPU thread.

    python -m bench block_attention [--seq 256 1024 4096] [--document 200]

Prints one JSON line with the median ratio for each sequence length: for a single document ("causal"), and with document
masking over documents of random lengths ("documents").
"""

import argparse
import json
import statistics
import time

import torch
from torch import Tensor

from outlast.trainer.config import Model
from outlast.trainer.models import Llama, build, token_loss
from outlast.utils.host.memory import retain_freed_memory

VOCAB = 2048
BATCH = 2


def time_microbatch(model: Llama, tokens: Tensor, documents: Tensor | None, block_attention: bool) -> float:
    """Time one forward and backward pass."""
    model.block_attention = block_attention
    model.zero_grad()
    started_at = time.perf_counter()
    token_loss(model(tokens, documents), tokens)[0].backward()
    return time.perf_counter() - started_at


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seq", type=int, nargs="+", default=[128, 256, 512, 1024, 4096], help="sequence lengths")
    parser.add_argument("--document", type=int, default=200, help="mean document length in tokens")
    parser.add_argument("--tokens", type=int, default=24_000, help="number of tokens to measure each ratio on")
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    retain_freed_memory()
    result: dict[str, dict[int, float]] = {"causal": {}, "documents": {}}
    for seq in args.seq:
        model = build(Model(flavor="debug", n_layers=2), VOCAB, seq)
        model.init_weights(0)
        for kind, by_length in result.items():
            ratios = list[float]()
            for _ in range(max(3, args.tokens // (BATCH * seq))):
                tokens = torch.randint(VOCAB, (BATCH, seq))
                documents = (torch.rand(BATCH, seq) < 1 / args.document).cumsum(1) if kind == "documents" else None
                ratios.append(
                    time_microbatch(model, tokens, documents, True) / time_microbatch(model, tokens, documents, False)
                )
            by_length[seq] = round(statistics.median(ratios), 2)
    print(json.dumps(result))


if __name__ == "__main__":
    main()
