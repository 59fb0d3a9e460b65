"""Compare torchtitan on outlast with torchtitan on torchft, on CPU: the same trainer, config and model.

    bench/torchtitan/setup    # once: installs torchtitan
    python -m bench titan [--rounds 2]                        # on loopback, in about 2 minutes
    python -m bench titan --mbit 500 --dtype mixed            # on a rate-limited link; needs root

Step times are measured as in trainer_comparison.py, which describes the keys of the JSON line.

With --mbit, each system has two groups under torchrun, in network namespaces. outlast has a token, so it encrypts its
connections, which torchft can't. The float32 gradient has 197 Mbit, so the link takes as long as the computation if
--mbit is 197 divided by the seconds of a step on loopback.

With `--dtype mixed`, both systems get the gradients of mixed precision: bfloat16 values that are reduced in float32.
The kernels still compute in float32.
"""

import argparse
import json
import signal
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any

from bench.common.netns import NamespaceError
from bench.torchtitan.installation import Peer, require_peer
from bench.torchtitan.linked_groups import measure_on_link
from bench.torchtitan.trainer_comparison import PEER, ROUND_STEPS, TITAN_ON_OUTLAST, WORKLOAD, measure, ratio


def compare_steps(args: argparse.Namespace, directory: Path, peer: Peer) -> dict[str, Any]:
    """Return the ratio of outlast's step time to torchft's."""
    work = replace(WORKLOAD, mode="ft", groups=args.groups, batch=args.batch, accumulation=args.accumulation)
    seconds = dict[str, list[float]]()
    for _ in range(args.rounds):
        if args.mbit:
            measured = measure_on_link(work, args.mbit, ROUND_STEPS, directory, peer)
        else:
            measured = measure({TITAN_ON_OUTLAST: work, f"{PEER} on torchft": work}, ROUND_STEPS, directory, peer)
        for name, steps in measured.items():
            seconds.setdefault(name, []).extend(steps)
    return ratio(*seconds.values())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--groups", type=int, default=2, help="number of replica groups")
    parser.add_argument("--folder", type=Path, help="keep the runs and logs here (default: a temporary directory)")
    parser.add_argument("--rounds", type=int, default=2, help="rounds of ten timed steps, each in fresh processes")
    parser.add_argument("--batch", type=int, default=2, help="sequences per group in a timed step")
    parser.add_argument("--accumulation", choices=["exact", "float"], default="float", help="float has fixed shares")
    parser.add_argument("--mbit", type=int, default=0, help="the link's rate in each direction (default: loopback)")
    parser.add_argument("--dtype", choices=["float32", "mixed"], default="float32", help="of the gradients")
    args = parser.parse_args()
    if args.mbit and args.groups != 2:
        parser.error(f"--groups is {args.groups}: expected 2 with --mbit, one for each end of the link")
    peer = replace(require_peer(parser), emulates_mixed_precision=args.dtype == "mixed")
    result = dict[str, Any](bench="titan", mbit=args.mbit, dtype=args.dtype)
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):  # exit cleanly, so that paused processes are killed
        signal.signal(signum, lambda received, _: sys.exit(128 + received))
    with tempfile.TemporaryDirectory(prefix="outlast-titan-") as temporary:
        parent = (args.folder or Path(temporary)).absolute()
        parent.mkdir(parents=True, exist_ok=True)
        directory = Path(tempfile.mkdtemp(prefix="titan-", dir=parent))
        try:
            result["step time, outlast / torchft"] = compare_steps(args, directory, peer)
        except NamespaceError as e:
            raise SystemExit(f"titan: {e}") from None
        except (ChildProcessError, TimeoutError) as e:
            raise SystemExit(f"titan: {e}; pass --folder to keep the logs") from None
    print(json.dumps(result | {"accumulation": args.accumulation, "groups": args.groups}))


if __name__ == "__main__":
    main()
