"""Measure how much faster a run with `--data-parallel` is on several groups than on one.

    python -m bench speedup                                                      # one share on four groups
    python -m bench speedup --data-parallel 2 --microbatches 6 --speeds 1 0.5    # a straggler

Each takes about two minutes. The gradient is tiny and the microbatches sleep, so the groups needn't have a core each.
The same run trains on one group of speed 1, and then on a group for each of --speeds. Prints one JSON line:

    one_s, groups_s   median step time on one group, and on all groups
    speedup           one_s / groups_s
    efficiency        speedup / the sum of --speeds
    same_weights      whether both runs end with bitwise identical states
"""

import argparse
import json
import statistics
from collections.abc import Sequence

from bench.scaling.sleeping_training import launch
from outlast.audit import audit

WARM_UP_STEPS = 5
"""Initial steps that are excluded, during which the groups check a microbatch and learn each other's speed."""


def measure(args: argparse.Namespace, speeds: Sequence[float]) -> tuple[float, str | None]:
    """Return the median step time of a run on groups with these speeds, and its final digest."""
    microbatch_s = [args.microbatch_s / speed for speed in speeds]
    events = launch([f"--data-parallel={args.data_parallel}"], args.steps, args.microbatches, microbatch_s)
    steps_s = [event["seconds"] for event in events if event["kind"] == "commit" and event["step"] > WARM_UP_STEPS]
    return statistics.median(steps_s), audit(events).final_digest


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data-parallel", type=int, default=1, help="the number of shares")
    parser.add_argument("--microbatches", type=int, default=16, help="per share and step")
    parser.add_argument("--speeds", nargs="+", type=float, default=[1.0] * 4, help="the relative speed of each group")
    parser.add_argument("--microbatch-s", type=float, default=0.5, help="how long a microbatch sleeps at speed 1")
    parser.add_argument("--steps", type=int, default=10, help=f"number of steps, including {WARM_UP_STEPS} to warm up")
    args = parser.parse_args()
    if args.steps <= WARM_UP_STEPS:
        parser.error(f"--steps is {args.steps}: expected more than the {WARM_UP_STEPS} warm-up steps")
    if min(args.data_parallel, args.microbatches, args.microbatch_s, *args.speeds) <= 0:
        parser.error("a count, speed or time is 0 or negative: expected positive values")
    one_s, one_digest = measure(args, [1.0])
    groups_s, groups_digest = measure(args, args.speeds)
    result = {
        "bench": "speedup",
        "one_s": round(one_s, 3),
        "groups_s": round(groups_s, 3),
        "speedup": round(one_s / groups_s, 2),
        "efficiency": round(one_s / groups_s / sum(args.speeds), 3),
        "same_weights": bool(one_digest) and one_digest == groups_digest,
        "data_parallel": args.data_parallel,
        "microbatches": args.microbatches,
        "speeds": args.speeds,
    }
    print(json.dumps(result))


if __name__ == "__main__":
    main()
