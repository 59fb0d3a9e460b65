"""Check that training on this machine is bitwise identical across processes and thread counts.

    python bench/bits.py

Each model flavor and dtype trains for 3 steps of 2 microbatches in three separate processes: with 1 thread, with 1
thread at different memory addresses, and with 2 threads. Prints one JSON line, and fails if any gradient, weight or
optimizer moment differs.
"""

import hashlib
import itertools
import json
import subprocess
import sys
from typing import Any

FLAVORS = ("demo", "debug")
DTYPES = ("float32", "bfloat16")
RUNS = {"1 thread": (1, 0), "1 thread, elsewhere": (1, 12_345), "2 threads": (2, 0)}
"""The thread count, and the size of the allocations made beforehand to shift memory addresses."""
STEPS, MICROBATCHES, SEQS, SEQ_LEN, VOCAB = 3, 2, 2, 200, 300


def train(flavor: str, dtype: str, threads: int, num_bytes: int) -> str:
    """Train with exact accumulation, and return a hash of every step's gradient and of the final state."""
    import torch

    from outlast.gradients.float_accumulator import make_accumulator
    from outlast.gradients.norms import sum_of_squares
    from outlast.state.checkpoint.state_dict import digest, named_state
    from outlast.trainer.config import Model, Optimizer
    from outlast.trainer.models import build, token_loss
    from outlast.trainer.optimizer import build_optimizer, clip_, init_optimizer_state

    torch.set_num_threads(threads)
    padding = [torch.empty(num_bytes + 64 * i, dtype=torch.uint8) for i in range(100)]
    model = build(Model(flavor=flavor), VOCAB, SEQ_LEN)
    model.init_weights(0)
    params = list(model.parameters())
    optimizer = build_optimizer(model, Optimizer())
    init_optimizer_state(optimizer)
    accumulator = make_accumulator("exact", params, MICROBATCHES, SEQS * SEQ_LEN)
    generator = torch.Generator().manual_seed(0)
    hasher = hashlib.sha256()
    for _ in range(STEPS):
        for unit in range(MICROBATCHES):
            batch = torch.randint(0, VOCAB, (SEQS, SEQ_LEN + 1), generator=generator)
            with torch.autocast("cpu", torch.bfloat16, enabled=dtype == "bfloat16"):
                logits = model(batch[:, :-1])
            loss, tokens = token_loss(logits, batch[:, 1:])
            (loss * accumulator.scale).backward()
            assert accumulator.add(unit, loss, tokens)[0]
        totals = accumulator.settle()
        hasher.update(totals.grad.numpy().tobytes())
        clip_(totals.grad, sum_of_squares(totals.grad) ** 0.5, 1.0)
        accumulator.hand_out()
        optimizer.step()
        accumulator.clear()
    hasher.update(digest(named_state(model, optimizer)).encode())
    del padding
    return hasher.hexdigest()


def main() -> int:
    """Run each case in its own process, and compare the hashes."""
    result: dict[str, Any] = {}
    for case in itertools.product(FLAVORS, DTYPES):
        hashes = {}
        for name, (threads, num_bytes) in RUNS.items():
            command = [sys.executable, __file__, *case, str(threads), str(num_bytes)]
            hashes[name] = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()
        result[" ".join(case)] = "same" if len(set(hashes.values())) == 1 else hashes
    print(json.dumps(result))
    return int(any(outcome != "same" for outcome in result.values()))


if __name__ == "__main__":
    if len(sys.argv) > 1:
        print(train(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])))
    else:
        sys.exit(main())
