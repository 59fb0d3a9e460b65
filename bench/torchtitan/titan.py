"""Compare torchtitan on outlast with torchtitan on torchft, on CPU: the same trainer, config and model.

    bench/torchtitan/setup    # once: installs torchtitan
    python -m bench titan [--rounds 2]                        # about 2 minutes

Step times are measured as in trainer_comparison.py, which describes the keys of the JSON line.
"""

import argparse
import json
import signal
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any

from bench.torchtitan.installation import Peer, require_peer
from bench.torchtitan.trainer_comparison import PEER, ROUND_STEPS, TITAN_ON_OUTLAST, WORKLOAD, measure, ratio


def compare_steps(args: argparse.Namespace, directory: Path, peer: Peer) -> dict[str, Any]:
    """Return the ratio of outlast's step time to torchft's."""
    work = replace(WORKLOAD, mode="ft", groups=args.groups, batch=args.batch, accumulation=args.accumulation)
    seconds = {name: list[float]() for name in (TITAN_ON_OUTLAST, f"{PEER} on torchft")}
    for _ in range(args.rounds):
        for name, steps in measure(dict.fromkeys(seconds, work), ROUND_STEPS, directory, peer).items():
            seconds[name] += steps
    return ratio(*seconds.values())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--groups", type=int, default=2, help="number of replica groups")
    parser.add_argument("--folder", type=Path, help="keep the runs and logs here (default: a temporary directory)")
    parser.add_argument("--rounds", type=int, default=2, help="rounds of ten timed steps, each in fresh processes")
    parser.add_argument("--batch", type=int, default=2, help="sequences per group in a timed step")
    parser.add_argument("--accumulation", choices=["exact", "float"], default="float", help="float has fixed shares")
    args = parser.parse_args()
    peer, result = require_peer(parser), dict[str, Any](bench="titan")
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):  # exit cleanly, so that paused processes are killed
        signal.signal(signum, lambda received, _: sys.exit(128 + received))
    with tempfile.TemporaryDirectory(prefix="outlast-titan-") as temporary:
        parent = (args.folder or Path(temporary)).absolute()
        parent.mkdir(parents=True, exist_ok=True)
        directory = Path(tempfile.mkdtemp(prefix="titan-", dir=parent))
        try:
            result["step time, outlast / torchft"] = compare_steps(args, directory, peer)
        except (ChildProcessError, TimeoutError) as e:
            raise SystemExit(f"titan: {e}; pass --folder to keep the logs") from None
    print(json.dumps(result | {"accumulation": args.accumulation, "groups": args.groups}))


if __name__ == "__main__":
    main()
