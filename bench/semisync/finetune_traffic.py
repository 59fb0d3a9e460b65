"""Measure the bytes that each method of `finetune.py` sends on a slow link.

    python -m bench finetune_traffic [--tunings full lora] [--methods unrounded int8] [--mbit 20]     # as root

Four groups train for a few steps under bfloat16 autocast, each in a network namespace with a rate-limited link to a
router. They have a token, so their connections are encrypted. The first half of a run isn't measured. Prints one JSON
line per run, with the bytes that a group sends per trained parameter and step, as its network interface counts them.

A group has one microbatch per step, and DiLoCo and LocalSGD use no codec. The bytes are counted after lossless packing,
and include the protocol's messages, which weigh more beside LoRA's small gradient.
"""

import argparse
import json
import secrets
import statistics
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import product
from pathlib import Path

from bench.common.netns import NamespaceError, configure, connect, inside, namespaces, python_in
from bench.common.processes import results_directory
from bench.semisync import finetune_training
from bench.semisync.finetune import DETECTION_S, GROUPS, METHODS, method_flags
from bench.semisync.finetune_training import LEARNING_RATES, prepare

ROUTER = "10.77.255.1"
LIGHTHOUSE = f"{ROUTER}:29510"
MEASURED_STEPS = 6
"""The steps that are measured in synchronous training. In semi-synchronous training, one round is."""
TIMEOUT_S = 600


def connect_to_router(router: str, hosts: Sequence[str], mbit: int) -> list[str]:
    """Let some namespaces reach each other through another one, and return the interface of each."""
    configure(f"ip -n {router} addr add {ROUTER}/32 dev lo")
    configure(" ".join([*inside(router), "sysctl", "net.ipv4.ip_forward=1"]))
    interfaces = list[str]()
    for number, host in enumerate(hosts):
        interface, (gateway, _) = connect(router, host, mbit, number, burst_kb=16)
        configure(f"ip -n {host} route add default via {gateway}")
        interfaces.append(interface)
    return interfaces


def measure(tuning: str, method: str, mbit: int, model_dir: Path, directory: Path) -> float:
    """Train in a directory, and return the mean bytes that a group has sent per trained parameter and step."""
    steps = METHODS[method].get("sync_steps", MEASURED_STEPS)
    env = {"OUTLAST_TOKEN": secrets.token_hex(16), "WORLD_SIZE": "1"}
    logs = [directory / f"sent{group}.txt" for group in range(GROUPS)]
    with namespaces(1 + GROUPS) as (router, *hosts), ExitStack() as stack:
        interfaces = connect_to_router(router, hosts, mbit)
        lighthouse = ["-m", "outlast.cli", "lighthouse", f"--bind={LIGHTHOUSE}", "--http=none", "--state=none"]
        stack.enter_context(python_in(router, [*lighthouse, f"--heartbeat-timeout-ms={1000 * DETECTION_S}"], env))
        children = []
        for group, host in enumerate(hosts):
            args = [
                *("-m", "outlast.script", finetune_training.__file__),
                *method_flags(method, GROUPS),
                f"--job.run_dir={directory / 'run'}",
                "--fault_tolerance.enable",
                f"--fault_tolerance.group_size={GROUPS}",
                f"--fault_tolerance.replica_id={group}",
                f"--fault_tolerance.interface={interfaces[group]}",
                f"--fault_tolerance.lighthouse=http://{LIGHTHOUSE}",
                *("--", str(model_dir), tuning, f"--steps={2 * steps + 3}", "--autocast", f"--traffic={logs[group]}"),
            ]
            children.append(stack.enter_context(python_in(host, args, env)))
        if any(child.wait(TIMEOUT_S) for child in children):
            sys.exit(f"finetune_traffic: a group of {method} has failed; see its output above")
    totals = [[float(line) for line in log.read_text().splitlines()] for log in logs]
    return statistics.fmean(sent[2 * steps + 1] - sent[steps + 1] for sent in totals) / steps


def main() -> None:
    """Measure each method, and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tunings", nargs="+", choices=LEARNING_RATES, default=list(LEARNING_RATES))
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--mbit", type=int, default=20, help="each link's rate in each direction, in Mbit/s")
    args = parser.parse_args()
    with results_directory(None, "finetune-traffic") as folder:
        prepare(folder / "model")
        for tuning, method in product(args.tunings, args.methods):
            try:
                sent = measure(tuning, method, args.mbit, folder / "model", Path(tempfile.mkdtemp(dir=folder)))
            except NamespaceError as e:
                sys.exit(f"finetune_traffic: {e}")
            result = {"tuning": tuning, "method": method, "bytes": round(sent, 3), "mbit": args.mbit}
            print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
