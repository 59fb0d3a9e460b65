"""Measure the semi-synchronous codecs: bytes per element, and encoding and decoding speed.

    python bench/codec.py
    python bench/codec.py --device cuda

Rates are in GB of fp32 input per second, on one thread. `*_of_memcpy` is the rate relative to copying the same tensor.
Measurements are interleaved and their medians compared, so background load affects all equally. Prints one JSON line.
"""

import argparse
import json
import statistics
import time
from collections.abc import Callable
from functools import partial

import torch
from step import BackgroundLoadMeter

from outlast.semisync.codec import CODECS as DENSE_CODECS
from outlast.semisync.sparse_codec import TopKCodec
from outlast.trainer.config import FaultTolerance

CODECS = DENSE_CODECS | {"top-k": TopKCodec(FaultTolerance.density)}


def time_call(work: Callable[[], object], device: str) -> float:
    """Time a call, including the device work that it queued."""
    started = time.perf_counter()
    work()
    if device != "cpu":
        torch.accelerator.synchronize()
    return time.perf_counter() - started


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--elements", type=int, default=5_000_000)
    parser.add_argument("--device", default="cpu")
    parser.add_argument("--rounds", type=int, default=15)
    args = parser.parse_args()
    torch.set_num_threads(1)
    x = torch.randn(args.elements, device=args.device)
    work: dict[str, Callable[[], object]] = {"memcpy": partial(torch.empty_like(x).copy_, x)}
    for name, codec in CODECS.items():
        work[f"{name} encode"] = partial(codec.encode, x)
        work[f"{name} decode"] = partial(codec.decode, codec.encode(x), len(x))
    for call in work.values():
        time_call(call, args.device)  # warm up the caches
    meter = BackgroundLoadMeter()
    rounds = [{name: time_call(call, args.device) for name, call in work.items()} for _ in range(args.rounds)]
    others = meter.share()
    gbps = {name: x.nbytes / 1e9 / statistics.median(r[name] for r in rounds) for name in work}
    table = {
        name: {
            "bytes_per_element": round(codec.num_bytes(len(x)) / len(x), 5),
            **{f"{direction}_gbps": round(gbps[f"{name} {direction}"], 2) for direction in ("encode", "decode")},
            **{
                f"{direction}_of_memcpy": round(gbps[f"{name} {direction}"] / gbps["memcpy"], 3)
                for direction in ("encode", "decode")
            },
        }
        for name, codec in CODECS.items()
    }
    print(
        json.dumps(
            {
                **table,
                "memcpy_gbps": round(gbps["memcpy"], 2),
                "elements": args.elements,
                "device": args.device,
                "threads": 1,
                "others": others,
            }
        )
    )


if __name__ == "__main__":
    main()
