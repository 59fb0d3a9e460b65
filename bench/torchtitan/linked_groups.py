"""Runs two of torchtitan's groups at the two ends of a rate-limited link, in the same way on outlast and on torchft."""

import secrets
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

from bench.common.netns import connect, inside, namespaces
from bench.common.processes import lighthouse_command
from bench.common.workloads import Workload
from bench.torchtitan.installation import Peer
from bench.torchtitan.interleaving import TimedTrainer, interleave_steps
from bench.torchtitan.trainer_comparison import follow_commits, follow_step_log
from bench.trainer.step_time import start_process

LIGHTHOUSE_PORT = 29510
HEARTBEAT_TIMEOUT_S = 10
"""Longer than a pause during the other system's step."""


def on_host(namespace: str, address: str) -> list[str]:
    """Return the prefix that runs a command in a namespace. torchft advertises the host name, so that is set too."""
    return [*inside(namespace), "unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', address]


def start(system: str, work: Workload, mbit: int, directory: Path, peer: Peer, stack: ExitStack) -> TimedTrainer:
    """Start the lighthouse and the groups of "outlast" or "torchft" on a new link. They end when `stack` closes."""
    names = stack.enter_context(namespaces(2))
    interface, addresses = connect(names[0], names[1], mbit)
    env = peer.env(work) | {
        "TORCHFT_LIGHTHOUSE": f"http://{addresses[0]}:{LIGHTHOUSE_PORT}",
        "GLOO_SOCKET_IFNAME": interface,
        "OUTLAST_TOKEN": secrets.token_hex(16),
    }
    lighthouse = lighthouse_command(system, LIGHTHOUSE_PORT, 1000 * HEARTBEAT_TIMEOUT_S, work.groups, addresses[0])
    processes = [start_process([*inside(names[0]), *lighthouse], directory, env)]

    run_dir = directory / "run"
    for group, (name, address) in enumerate(zip(names, addresses, strict=True)):
        command = peer.train_command(run_dir, group, on_outlast=system == "outlast", address=address)
        if system == "outlast":
            command += [
                f"--outlast.training.accumulation={work.accumulation}",
                f"--outlast.fault_tolerance.detection={HEARTBEAT_TIMEOUT_S}",
                f"--outlast.fault_tolerance.interface={interface}",
                f"--outlast.fault_tolerance.min_replica_size={work.groups}",  # however slow the link is
            ]
        processes.append(start_process([*on_host(name, address), *command], directory, env))

    read_step_ends = follow_commits(run_dir) if system == "outlast" else follow_step_log(run_dir, work.groups)
    return stack.enter_context(closing(TimedTrainer(system, processes, read_step_ends, work.limit)))


def measure_on_link(work: Workload, mbit: int, steps: int, directory: Path, peer: Peer) -> dict[str, list[float]]:
    """Return the times of interleaved steps, first outlast's and then torchft's."""
    trainers = list[TimedTrainer]()
    with ExitStack() as stack:
        for system in ("outlast", "torchft"):
            trainer = start(system, work, mbit, Path(tempfile.mkdtemp(prefix=system, dir=directory)), peer, stack)
            trainer.warm_up(work.warmup)
            trainers.append(trainer)
        return interleave_steps(trainers, steps)
