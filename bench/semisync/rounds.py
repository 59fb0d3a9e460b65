"""Measure what a round of LocalSGD and of DiLoCo costs a group, on outlast and on torchft.

    python -m bench rounds [--groups 2] [--rounds 20] [--methods local_sgd diloco] [--systems outlast torchft]

The groups on this host train four linear layers with fused AdamW and two inner steps per round, and exchange float32
over loopback. Each system has its own lighthouse. outlast writes no checkpoints, because torchft doesn't. Prints one
JSON line for each method and system, with the largest of the groups' values:

    tensors    the most bytes per parameter in tensors at once, as a GPU would count them; see memory_counter.c
    resident   the peak resident bytes per parameter, above those before the model was built
    cpu_s      the mean CPU seconds of all threads per round, without forward, backward and the inner optimizer

torchft's LocalSGD averages the weights directly. outlast also keeps the outer weights, so that a group can discard a
round and heal its peers. It subtracts them, checks the update for outliers, and hashes the mean. With more than two
groups or unequal token counts, it computes the mean in float64, which takes longer.
"""

import argparse
import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from bench import ROOT
from bench.common.processes import TORCHFT_HEARTBEAT_TIMEOUT_MS, results_directory, start_lighthouse
from bench.semisync.rounds_training import SYNC_STEPS

SCRIPT = str(Path(__file__).with_name("rounds_training.py").absolute())
SYSTEMS, METHODS = ("outlast", "torchft"), ("local_sgd", "diloco")
TIMEOUT_S = 900.0
COUNTER = "memory_counter.so"


def commands(
    system: str, method: str, groups: list[str], arguments: list[str], directory: Path, stack: ExitStack
) -> list[tuple[list[str], dict[str, str]]]:
    """Return the command and the environment variables of each process that a system needs, once it can start."""
    if system == "torchft":
        port = start_lighthouse(system, TORCHFT_HEARTBEAT_TIMEOUT_MS, directory, stack, min_replicas=len(groups))
        env = {"TORCHFT_LIGHTHOUSE": f"http://127.0.0.1:{port}", "RANK": "0", "WORLD_SIZE": "1"}
        return [([sys.executable, SCRIPT, *arguments], env | {"REPLICA_GROUP_ID": group}) for group in groups]
    flags = [f"--data-parallel={len(groups)}", f"--run-dir={directory / 'run'}", "--page=off"]
    flags += [f"--fault_tolerance.semi_sync_method={method}", f"--fault_tolerance.sync_steps={SYNC_STEPS}"]
    flags += [
        "--checkpoint.enable=false",
        f"--fault_tolerance.min_replica_size={len(groups)}",
        f"--fault_tolerance.detection={TORCHFT_HEARTBEAT_TIMEOUT_MS / 1000}",
    ]
    if method == "diloco":
        flags.append("--outer_optimizer.lr=0.7")
    return [([sys.executable, "-m", "outlast.cli", "launch", SCRIPT, *flags, "--", *arguments], {})]


def measure(system: str, method: str, args: argparse.Namespace, directory: Path) -> dict[str, float]:
    """Train with one system and method, and return the largest of the groups' measurements.

    Raises:
        RuntimeError: A process has failed.
    """
    directory.mkdir()
    groups, log = [str(group) for group in range(args.groups)], directory / "output.log"
    arguments = [system, method, str(args.groups), str(args.width), str(args.rounds), str(directory)]
    with ExitStack() as stack:
        output, processes = stack.enter_context(log.open("wb")), list[subprocess.Popen[bytes]]()
        for command, env in commands(system, method, groups, arguments, directory, stack):
            env = os.environ | env | {"GLOO_SOCKET_IFNAME": "lo", "LD_PRELOAD": str(directory.with_name(COUNTER))}
            processes.append(subprocess.Popen(command, stdout=output, stderr=output, cwd=directory, env=env))
            stack.callback(processes[-1].terminate)
        if any(process.wait(TIMEOUT_S) for process in processes):
            raise RuntimeError(f"{system} has failed with {method}:\n{log.read_text()[-3000:]}")
    results = [json.loads((directory / f"{group}.json").read_text()) for group in groups]
    return {key: round(max(each[key] for each in results), 3) for key in results[0]}


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--groups", type=int, default=2, help="number of replica groups")
    parser.add_argument("--width", type=int, default=2048, help="of each layer; 2048 gives 16.8M parameters")
    parser.add_argument("--rounds", type=int, default=20, help="measured rounds; outlast takes a digest every 5")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=METHODS)
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS)
    parser.add_argument("--folder", type=Path, help="keep the runs and logs here (default: a temporary directory)")
    args = parser.parse_args()
    with results_directory(args.folder, "rounds") as directory:
        source = ROOT / "bench/common/memory_counter.c"
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", directory / COUNTER, source], check=True)
        for method in args.methods:
            for system in args.systems:
                result = measure(system, method, args, directory / f"{system}-{method}")
                print(json.dumps({"method": method, "system": system, **result}), flush=True)


if __name__ == "__main__":
    main()
