"""Measure the share of time that three sites spend computing when they train through a bucket, over slow links.

    python -m bench internet                                    # as root; takes under four minutes
    python -m bench internet --variants int4 --step-s 4         # DiLoCo without overlap, in longer rounds

The sites are network namespaces that accept no connections (see `emulated_wan.py`). The links add no latency, and no
checkpoint falls into the measured rounds. A remote store would add about eight sequential requests to each round.

Sites that share a few cores would slow each other's inner steps, which would inflate the share. So a step computes one
short sequence and then sleeps until --step-s have passed, as if it ran on an accelerator. The result depends only on
the model's size and the length of a round. Encoding, decoding and the S3 server do compete for the cores.

The first round, which includes the start, isn't measured. Prints one JSON line per variant.
"""

import argparse
import json
import sys
import tempfile
from pathlib import Path
from typing import Any

from bench.common.emulated_wan import BUCKET, MOTO, OUTLAST, Internet, internet, wait_until
from bench.common.netns import NamespaceError

SITES, SYNC_STEPS = 3, 30
VARIANTS = {
    "sparseloco": {"semi_sync_method": "sparseloco"},
    "int4-overlap": {
        "semi_sync_method": "diloco",
        "codec": "int4",
        "fragment_sync_delay": 10,
        "fragment_update_alpha": 0.5,
    },
    "int4": {"semi_sync_method": "diloco", "codec": "int4"},
}


def flags(variant: str, options: argparse.Namespace) -> list[str]:
    """Return the settings of a run."""
    shared = {"group_size": SITES, "min_replica_size": SITES, "sync_steps": SYNC_STEPS}
    settings = {f"fault_tolerance.{key}": value for key, value in (shared | VARIANTS[variant]).items()} | {
        "data.path": f"{BUCKET}/corpus",
        "model.flavor": "demo",
        "model.dim": 256,
        "model.ffn_dim": 896,
        "model.n_layers": options.layers,
        "training.steps": SYNC_STEPS * 1000,
        "training.seq_len": 8,
        "training.local_batch_size": 1,
        "training.global_batch_size": SITES,
        "training.threads": 1,
        "training.min_unit_ms": 1000 * options.step_s,
        "checkpoint.interval": SYNC_STEPS * 1000,
        "metrics.digest_every": 0,
        "metrics.enable_tensorboard": "false",
    }
    return [f"--{key}={value}" for key, value in settings.items()]


def measure(net: Internet, variant: str, options: argparse.Namespace) -> dict[str, Any]:
    """Train for some rounds, and return the figures of all but the first."""
    net.run(net.hub, *OUTLAST, "prepare", "--out", f"{BUCKET}/corpus", __file__)
    launchers = [net.launch(site, *flags(variant, options)) for site in range(SITES)]

    def traffic_after(rounds: int) -> list[tuple[int, int]]:
        def is_committed() -> bool:
            for site, launcher in enumerate(launchers):
                if launcher.poll() is not None:
                    raise RuntimeError(f"site {site} has exited:\n{net.output(site)}")
            return all(len(net.events(site, "commit")) >= rounds for site in range(SITES))

        wait_until(is_committed, f"round {rounds} is committed")
        return [net.traffic(site) for site in range(SITES)]

    first, *_, last = (traffic_after(number + 1) for number in range(options.rounds + 1))
    commits = [net.events(site, "commit")[: options.rounds + 1] for site in range(SITES)]
    assert all(len(c["by"]) == SITES for each in commits for c in each), "a site has missed a round"
    wall_s = [each[-1]["t"] - each[0]["t"] for each in commits]
    computing_s = [sum(c["steps_seconds"] for c in each[1:]) for each in commits]
    count = SITES * options.rounds
    sent, received = (sum(b[i] - a[i] for a, b in zip(first, last, strict=True)) / count for i in (0, 1))
    return {
        "variant": variant,
        "parameters": net.events(0, "start")[0]["parameters"],
        "mbit": options.mbit,
        "round_s": round(sum(wall_s) / count, 2),
        "waiting_s": round((sum(wall_s) - sum(computing_s)) / count, 2),
        "computing": round(sum(computing_s) / sum(wall_s), 4),
        "link_sent_mb": round(sent / 1e6, 3),
        "link_received_mb": round(received / 1e6, 3),
    }


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--variants", nargs="+", choices=list(VARIANTS), default=["sparseloco", "int4-overlap"])
    parser.add_argument("--layers", type=int, default=4, help="about a million parameters each")
    parser.add_argument("--step-s", type=float, default=0.9, help=f"seconds per inner step; a round has {SYNC_STEPS}")
    parser.add_argument("--rounds", type=int, default=2, help="measured rounds")
    parser.add_argument("--mbit", type=int, default=10)
    parser.add_argument("--s3-command", default=MOTO, help="starts the S3 server; see emulated_wan.py")
    options = parser.parse_args()
    for variant in options.variants:
        with (
            tempfile.TemporaryDirectory(prefix="outlast-internet-", ignore_cleanup_errors=True) as directory,
            internet(Path(directory), SITES, options.mbit, options.s3_command) as net,
        ):
            print(json.dumps(measure(net, variant, options)), flush=True)


if __name__ == "__main__":
    try:
        main()
    except NamespaceError as e:
        sys.exit(str(e))
