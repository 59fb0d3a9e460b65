"""The simulator's command line: `scripts/simulate --seeds 0:1000 [--mode MODE] [--items] [--trace SEED]`."""

import argparse
import time
from functools import partial

from sim.ending import ending_scenarios, simulate_endings
from sim.evaluation import EvaluatingReplica
from sim.items import ItemReplica
from sim.main_process import MainProcessReplica
from sim.replica import LinkedReplica, SimReplica
from sim.runner import simulate
from sim.semisync import BucketReplica, SemiSyncReplica


def main() -> int:
    """Simulate one run per seed, print any violated invariants, and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="scripts/simulate", description="Simulate the step protocol under seeded random faults."
    )
    parser.add_argument("--seeds", default="0:1000", help="range of seeds to simulate, as FIRST:END")
    parser.add_argument("--mode", choices=("exact", "float", "rounds", "bucket", "ending"), default="exact")
    parser.add_argument("--uneven", action="store_true", help="vary the sizes of an exact or float step's batches")
    work = parser.add_mutually_exclusive_group()
    work.add_argument("--items", action="store_true", help="begin each exact or float step with step.map")
    work.add_argument("--evaluation", action="store_true", help="end each exact or float step with an evaluation")
    work.add_argument(
        "--links", action="store_true", help="give an exact or float run slow, blocked and changing links"
    )
    work.add_argument("--main", action="store_true", help="give an exact or float run a value of the main process")
    parser.add_argument("--trace", type=int, metavar="SEED", help="replay one seed and print its trace")
    args = parser.parse_args()
    if args.mode == "ending":  # it tries every pair of faults, and so needs no seeds
        runs = sum(simulate_endings(scenario, num_faults=2) for scenario in ending_scenarios())
        print(f"{runs} endings; none violated an invariant")
        return 0
    synchronous = ItemReplica if args.items else EvaluatingReplica if args.evaluation else SimReplica
    synchronous = LinkedReplica if args.links else synchronous
    synchronous = MainProcessReplica if args.main else synchronous
    replica_type = {"rounds": SemiSyncReplica, "bucket": BucketReplica}.get(args.mode, synchronous)
    run = partial(simulate, exact=args.mode == "exact", replica_type=replica_type)
    if args.uneven and replica_type is synchronous:
        run = partial(run, size_sigma=0.7, needs_targets=True)
    if args.trace is not None:
        lines: list[str] = []
        result = run(args.trace, trace=lines)
        print("\n".join(lines))
        return 1 if result.violation else 0
    first, end = map(int, args.seeds.split(":"))
    started = time.perf_counter()
    results = [run(seed) for seed in range(first, end)]
    took = time.perf_counter() - started
    failed = [r for r in results if r.violation]
    for r in failed[:20]:
        print(f"seed {r.seed}: {r.violation}")
    faults = sum(r.faults for r in results)
    print(
        f"{len(results)} runs in {took:.1f} s ({len(results) / took:.0f} per second), {faults} faults, "
        f"{sum(r.commits for r in results)} commits, {sum(r.refused for r in results)} lost all state, longest "
        f"{max(r.after_faults_s for r in results):.0f} s after the last fault; {len(failed)} violated an invariant"
    )
    return 1 if failed else 0


raise SystemExit(main())
