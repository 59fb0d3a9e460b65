"""Count the GPU work that outlast adds to the model's: bytes moved, copies and host synchronizations. Needs no GPU.

    python -m bench gpu_traffic
    python -m bench gpu_traffic --flavor 8B --units 2
    python -m bench gpu_traffic --accumulation float      # in two shares, as with `--data-parallel 2`

The built-in trainer takes one step with a 1B-parameter Llama on torch's meta device, whose tensors have shapes but no
data. A second accumulator stands for another group with the same number of microbatches. Gradients are folded, and the
all-reduce runs in the exchange thread during the last backward pass, unless --no-overlap is given. Prints a JSON line:

    add, mean         bytes read and written per parameter, to accumulate a microbatch and to compute a step's mean,
                      in the kernels of exact accumulation
    microbatch        the same for a whole microbatch, including the model's passes and autograd's additions
    all_reduce        the same for the entire all-reduce, including the mean and its hash, but not the transport
    waits             host-device synchronizations of the training thread per microbatch ("unit") and in the rest of a
                      step, and those of the exchange thread, which don't stall the backward pass
    to_host           bytes copied to the host per microbatch, in the rest of a step, for a digest of the state, and
                      by the exchange thread apart from the transport
    pieces, piece_mb  number of chunks in the cross-group all-reduce, and size of the largest message
    logits_gb         size of the largest tensor with a vocabulary dimension
"""

import argparse
import json
import tempfile
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from bench.common.workloads import Workload, make_corpus, settings
from outlast.core.events import NullEventLog
from outlast.core.gradients.exact.accumulator import ExactAccumulator
from outlast.core.gradients.exchange.chunk_pipeline import ChunkPipeline
from outlast.core.gradients.exchange.interface import Exchange, Wait
from outlast.core.gradients.exchange.overlap import Background
from outlast.core.gradients.float.float_accumulator import make_accumulator
from outlast.core.gradients.float.share_accumulator import ShareAccumulator
from outlast.core.gradients.float.shares import divide
from outlast.core.gradients.numerics.tensor_hash import state_inputs
from outlast.core.parallel import Ranks
from outlast.trainer import Trainer
from outlast.trainer.config import load_config
from outlast.trainer.optimizers.optimizer import build_optimizer

VOCAB = 128256
TIMEOUT_S = 120.0
WRITE_ONLY_OPS = ("aten::zero_", "aten::fill_.Scalar", "aten::copy_", "aten::_foreach_copy_", "outlast::mean_of_grid")
"""Operators that overwrite their output without reading it."""
GPU = torch.device("meta")
setattr(torch, GPU.type, SimpleNamespace(manual_seed=lambda seed: None))  # where torch looks for a device's module


class OpCounter(TorchDispatchMode):
    """Counts the bytes and synchronizations of one thread's tensor operations. Reads from the device return zeros."""

    def __init__(self) -> None:
        super().__init__()
        self.counts = Counter[str]()
        self.logits = 0

    def __torch_dispatch__(self, fn: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        inputs = [x for x in tree_leaves((args, kwargs)) if isinstance(x, Tensor)]
        first = inputs[0] if inputs else None
        if first is not None and first.is_meta:
            if fn.name() == "aten::_local_scalar_dense":
                self.counts["waits"] += 1
                return 0
            if fn.name() == "aten::_to_copy" and torch.device(kwargs.get("device") or GPU) != GPU:
                self.counts["waits"] += 1
                self.counts["to_host"] += first.nbytes
                return torch.zeros(first.shape, dtype=kwargs.get("dtype") or first.dtype)
        if fn.name() == "aten::copy_" and args[0].is_cpu and args[1].is_meta:
            self.counts["waits"] += not (kwargs.get("non_blocking") or args[-1] is True)
            self.counts["to_host"] += args[1].nbytes
            return args[0]
        out = fn(*args, **kwargs)
        outputs = [x for x in tree_leaves(out) if isinstance(x, Tensor) and x.is_meta]
        if fn.name() in ("aten::_to_copy", "aten::copy_") and outputs and inputs[-1].is_cpu:
            self.counts["waits"] += not (kwargs.get("non_blocking") or args[-1] is True)
        if not (fn.is_view or "empty" in fn.name() or fn.name() == "aten::new_zeros"):  # these read no argument
            self.logits = max([self.logits, *(t.nbytes for t in outputs if t.dim() and t.shape[-1] == VOCAB)])
            changed = [
                x for x, a in zip(args, fn._schema.arguments, strict=False) if a.alias_info and a.alias_info.is_write
            ]
            written = [] if fn.name() in WRITE_ONLY_OPS else tree_leaves(changed) or outputs
            self.counts["bytes"] += (num_bytes := sum(t.nbytes for t in [*inputs, *written] if t.is_meta))
            self.counts[fn.name()] += num_bytes
        return out

    @contextmanager
    def during(self, label: str) -> Iterator[None]:
        """Context manager that also records the enclosed counts under the prefix `label`."""
        before = self.counts.copy()
        yield
        for name, count in (self.counts - before).items():
            if name in ("bytes", "waits", "to_host"):
                self.counts[f"{label}.{name}"] += count


class PairExchange(Exchange):
    """One of two threads' end of an `Exchange` that sums the step counters, but only records the chunks' sizes."""

    size = 2

    def __init__(self, rank: int, messages: list[Tensor], barrier: threading.Barrier) -> None:
        self.rank, self._messages, self._barrier, self.swaps = rank, messages, barrier, list[int]()

    def add(self, tensor: Tensor) -> None:
        """All-reduce a tensor on the host."""
        self._messages[self.rank] = tensor.clone()
        self._barrier.wait()
        tensor += self._messages[1 - self.rank]
        self._barrier.wait()

    def swap(self, give: Sequence[Tensor], take: Sequence[Tensor]) -> Wait:
        """Record the size of the message that would be sent."""
        self.swaps.append(give[1 - self.rank].nbytes)
        return lambda: None


def run_peer(like: ExactAccumulator | ShareAccumulator, exchange: Exchange) -> None:
    """Take part in the all-reduce as a group that has computed the second half of the microbatches."""
    params = [torch.empty_like(p) for p in like.params]
    with OpCounter():
        if isinstance(like, ShareAccumulator):
            sums = ShareAccumulator(params, like.num_microbatches, 1, like.ranks)
            sums.shares = like.shares
        else:
            sums = make_accumulator(
                "exact", params, like.num_microbatches, 1, like.ranks, 0, like.ranges, in_place=True
            )
        for unit in range(like.num_microbatches // 2, like.num_microbatches):
            for p in params:
                p.grad = torch.empty_like(p)
            sums.add(unit, torch.zeros((), device=GPU), 1)
        sums.settle(exchange)


def ignoring_stale_headers() -> AbstractContextManager[Any]:
    """Return a context manager in which messages' headers are read as usual, but may be zeros."""
    return patch.object(ChunkPipeline, "_check_stamps")


def unfused_optimizer(*args: Any) -> torch.optim.Optimizer:
    """Return the built-in optimizer without the kernels that the meta device lacks."""
    optimizer = build_optimizer(*args)
    for group in optimizer.param_groups:
        group |= {"fused": False, "foreach": False}
    return optimizer


def state_inputs_as_on_gpu(tensors: Sequence[Tensor], ranks: Ranks | None) -> Iterator[bytes | memoryview]:
    """Call `state_inputs`, which chooses where to hash by `is_cuda`, with meta tensors passing for CUDA tensors."""
    with patch.object(Tensor, "is_cuda", Tensor.is_meta):
        return state_inputs(tensors, ranks)


class MetaDeviceTrainer(Trainer):
    """A trainer that uses torch's meta device in place of a GPU."""

    def init_weights(self) -> None:
        self.model.start_blank()  # pyright: ignore[reportCallIssue]
        super().init_weights()

    def autocast(self) -> AbstractContextManager[Any]:
        return nullcontext()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--flavor", default="1B", help="Llama size")
    parser.add_argument("--seq", type=int, default=4096, help="sequence length")
    parser.add_argument("--units", type=int, default=3, help="microbatches per group")
    parser.add_argument("--no-overlap", action="store_true", help="all-reduce after the last backward pass")
    parser.add_argument("--accumulation", choices=["exact", "float"], default="exact")
    args = parser.parse_args()
    if args.units < 2:
        parser.error(f"--units {args.units}: expected at least 2, because the first microbatch isn't counted")
    with tempfile.TemporaryDirectory(prefix="outlast_traffic_") as out:
        print(json.dumps(count(Path(out), args.flavor, args.seq, args.units, not args.no_overlap, args.accumulation)))


def count(
    out: Path, flavor: str, seq: int, units: int, overlaps: bool = True, accumulation: str = "exact"
) -> dict[str, Any]:
    """Take one step under the directory `out`, and return the counts."""
    if not (out / "corpus").exists():
        make_corpus(out, 2048)
    args = [
        a
        for a in settings(Workload(batch=1, seq=seq, accumulation=accumulation), out / "corpus")
        if "--model." not in a
    ]
    args += [
        f"--model.flavor={flavor}",
        f"--model.vocab_size={VOCAB}",
        f"--training.global_batch_size={2 * units}",
        "--activation_checkpoint.mode=full",
    ]
    config = load_config(None, [*args, f"--job.run_dir={out / 'run'}"])
    meter, background_meter = OpCounter(), OpCounter()
    messages, barrier = [torch.empty(0)] * 2, threading.Barrier(2, timeout=TIMEOUT_S)
    exchange, peer_exchange = (PairExchange(rank, messages, barrier) for rank in range(2))

    def submit(work: Callable[[Exchange], Any]) -> Future[Any]:
        def run() -> Any:
            with background_meter:
                return work(exchange)

        return threads.submit(run)

    with (
        meter,
        patch("outlast.trainer.base.build_optimizer", unfused_optimizer),
        patch("outlast.trainer.base.to_device", lambda batch, to: batch.to(to, non_blocking=True)),  # as on a GPU
        ignoring_stale_headers(),
        ThreadPoolExecutor(2) as threads,
    ):
        trainer = MetaDeviceTrainer(config, NullEventLog(group=0, life="traffic", rank=0), Ranks(device=GPU))
        sums = trainer.sums
        sums.shares, size = (
            divide(2 * units, 2, 1) if accumulation == "float" else None,
            sum(p.numel() for p in sums.params),
        )
        trainer.run_unit(0)  # not counted: the first microbatch overwrites the accumulator without reading it
        peer = threads.submit(run_peer, sums, peer_exchange)
        meter.counts.clear()
        for unit in range(1, units):
            sums.allow_overlap(Background(submit, TIMEOUT_S) if overlaps and unit == units - 1 else None)
            with meter.during("unit"):
                trainer.run_unit(unit)
        with meter.during("step"):
            sums.join()
            with meter.during("all_reduce"):
                totals = trainer.settle(exchange)
            trainer.commit(totals)
        peer.result()
        with meter.during("digest"), patch("outlast.core.checkpoint.state_dict.state_inputs", state_inputs_as_on_gpu):
            trainer._outlast_engine.digest()
    c, both = meter.counts, meter.counts + background_meter.counts
    return {
        "parameters": size,
        "add": round(c["outlast::add_to_grid"] / size / (units - 1), 2),
        "microbatch": round(c["unit.bytes"] / size / (units - 1), 2),
        "mean": round(both["outlast::mean_of_grid"] / size, 2),
        "all_reduce": round((c["all_reduce.bytes"] + background_meter.counts["bytes"]) / size, 2),
        "waits": {
            "unit": c["unit.waits"] / (units - 1),
            "step": c["step.waits"],
            "exchange_thread": background_meter.counts["waits"],
        },
        "to_host": {name: c[f"{name}.to_host"] for name in ("unit", "step", "digest")}
        | {"exchange_thread": background_meter.counts["to_host"]},
        "pieces": len(exchange.swaps) // 2,
        "piece_mb": max(exchange.swaps) >> 20,
        "logits_gb": round(meter.logits / 1e9, 2),
    }


if __name__ == "__main__":
    main()
