"""Measure the throughput that is left while one replica group stays away.

    python -m bench missing_group [--groups 8] [--microbatches 1 2 4] [--microbatch-s 1.0] [--spares 0]
    python -m bench missing_group --microbatches 4 --variants data-parallel        # one measurement, in about 90 s

The microbatches sleep, so the groups needn't have a core each. After a few steps one group leaves. Prints one JSON
line per number of microbatches per group, for `data-parallel` (`outlast launch --data-parallel`) and for `exact`
accumulation:

    before_s, after_s   median step time with all groups, and without that one
    kept                before_s / after_s. The batch is fixed, so this is the fraction of the throughput that is kept
    proportional        what a trainer keeps that shrinks its batch instead, as torchft does: (groups - 1) / groups
"""

import argparse
import itertools
import json
import statistics

from bench.scaling.sleeping_training import launch

VARIANTS = ("data-parallel", "exact")
STEPS, LEAVES_AFTER = 11, 6
BEFORE, AFTER = range(3, LEAVES_AFTER + 1), range(LEAVES_AFTER + 3, STEPS + 1)
"""The measured steps. The first ones check a microbatch, and the group finishes a step before it leaves."""


def measure(variant: str, working: int, spares: int, per_group: int, microbatch_s: float) -> dict[str, float]:
    """Return the step times of a run before and after one of the groups that have work leaves."""
    flags = [f"--chaos=leave g1 at step {LEAVES_AFTER}"]
    if variant == "data-parallel":
        flags.append(f"--data-parallel={working}")
        microbatches = per_group  # that flag multiplies them
    else:
        flags.append("--training.accumulation=exact")
        microbatches = working * per_group
    events = launch(flags, STEPS, microbatches, [microbatch_s] * (working + spares))
    commits = [event for event in events if event["kind"] == "commit"]
    before, after = (statistics.median(c["seconds"] for c in commits if c["step"] in s) for s in (BEFORE, AFTER))
    return {"before_s": round(before, 2), "after_s": round(after, 2), "kept": round(before / after, 2)}


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--groups", type=int, default=8, help="the number of groups that have work")
    parser.add_argument("--spares", type=int, default=0, help="the number of further groups")
    parser.add_argument("--microbatches", nargs="+", type=int, default=[1, 2, 4], help="per group and step")
    parser.add_argument("--microbatch-s", type=float, default=1.0, help="how long each microbatch sleeps")
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=VARIANTS)
    args = parser.parse_args()
    if args.groups < 2 or args.spares < 0 or min(*args.microbatches, args.microbatch_s) <= 0:
        parser.error("expected at least 2 groups, and positive counts and times")
    for variant, count in itertools.product(args.variants, args.microbatches):
        setting = {"variant": variant, "groups": args.groups, "spares": args.spares, "microbatches": count}
        result = measure(variant, args.groups, args.spares, count, args.microbatch_s)
        print(json.dumps(setting | result | {"proportional": round(1 - 1 / args.groups, 2)}), flush=True)


if __name__ == "__main__":
    main()
