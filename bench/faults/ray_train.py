"""Compare `outlast launch --ray` with Ray Train's restart from a checkpoint, under one schedule of preemptions.

    python -m bench ray_train [--nodes 3] [--preemptions 1] [--interval-s 80] [--replace-s 10] [--elastic]

Both train the same model on one Ray cluster with default timeouts, with a worker per node, and write checkpoints to a
shared directory. The nodes are network namespaces without a route out, so this needs root privileges and iproute2.
Microbatches sleep, but imports don't: with fewer cores than nodes, Ray Train's restart of all workers takes longer than
on a real cluster. After a calm period, all processes of a node are killed at the start of each interval, and a new node
starts a little later. Prints one JSON line, which has for `outlast` and `ray_train`:

    calm_steps_s    steps per second before the first preemption
    steps_s         steps per second from then on. A step that is repeated counts once
    kept            steps_s / calm_steps_s
    longest_stall_s the longest time without a new step
"""

import argparse
import itertools
import json
import os
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

CALM_S, START_TIMEOUT_S = 10.0, 240.0
MICROBATCHES_PER_NODE, STEPS = 2, 1_000_000


def build() -> tuple[Any, Any]:
    """Return the model and its optimizer."""
    import torch

    torch.manual_seed(0)
    model = torch.nn.Linear(256, 256)
    return model, torch.optim.AdamW(model.parameters())


def backward(model: Any, args: argparse.Namespace) -> None:
    """Compute one microbatch."""
    import torch

    time.sleep(args.microbatch_s)
    model(torch.randn(4, 256)).square().mean().backward()


def record(args: argparse.Namespace, step: int, worker: int) -> None:
    """Append a completed step to the log from which the throughput is computed."""
    with Path(args.directory, f"{args.driver}.steps").open("a") as file:
        file.write(f"{time.time()} {step} {worker}\n")


def train_with_outlast(args: argparse.Namespace) -> None:
    """Train as one replica group."""
    import outlast

    model, optimizer = build()
    microbatches, every = MICROBATCHES_PER_NODE * args.nodes, args.checkpoint_every
    with outlast.run("run", model, optimizer, steps=STEPS, microbatches=microbatches, checkpoint_every=every) as run:
        for step in run:
            for _ in step:
                backward(model, args)
            optimizer.step()
            optimizer.zero_grad()
            record(args, run.step, int(os.environ["OUTLAST_GROUP"]))


def train_with_ray(config: dict[str, argparse.Namespace]) -> None:
    """Train as one worker of Ray Train, with DistributedDataParallel and the same global batch at any size."""
    import ray.train.torch
    import torch

    args, context, (module, optimizer), done = config["args"], ray.train.get_context(), build(), 0
    if checkpoint := ray.train.get_checkpoint():
        with checkpoint.as_directory() as directory:
            done, weights, state = torch.load(Path(directory, "state.pt"))
        module.load_state_dict(weights)
        optimizer.load_state_dict(state)
    model, rank = torch.nn.parallel.DistributedDataParallel(module), context.get_world_rank()
    for step in range(done + 1, STEPS):
        for _ in range(rank, MICROBATCHES_PER_NODE * args.nodes, context.get_world_size())[1:]:
            with model.no_sync():
                backward(model, args)
        backward(model, args)
        optimizer.step()
        optimizer.zero_grad()
        record(args, step, rank)
        if step % args.checkpoint_every == 0:
            with tempfile.TemporaryDirectory() as directory:
                torch.save((step, module.state_dict(), optimizer.state_dict()), Path(directory, "state.pt"))
                ray.train.report({}, checkpoint=None if rank else ray.train.Checkpoint.from_directory(directory))


def drive_ray_train(args: argparse.Namespace) -> None:
    """Run Ray Train, which restarts all workers after a failure."""
    import ray
    from ray.train import FailureConfig, RunConfig, ScalingConfig
    from ray.train.torch import TorchTrainer

    ray.init("auto")
    scaling = ScalingConfig(num_workers=(args.nodes - 1, args.nodes) if args.elastic else args.nodes)
    run = RunConfig(name="ray_train", storage_path=args.directory, failure_config=FailureConfig(max_failures=-1))
    TorchTrainer(train_with_ray, train_loop_config={"args": args}, scaling_config=scaling, run_config=run).fit()


def measure(cluster: Any, name: str, args: argparse.Namespace) -> dict[str, float]:
    """Start a trainer on the cluster, preempt its nodes, and return its throughput."""
    directory, script = cluster.directory, str(Path(__file__).resolve())
    flags = [*sys.argv[1:], f"--driver={name}", f"--directory={directory}"]
    launch = ["outlast", "launch", script, f"--groups={args.nodes}", "--ray=auto", f"--run-dir={directory}/run"]
    launch += ["--training.accumulation=exact", "--"]
    (log := directory / f"{name}.steps").touch()
    (project := directory / f"{name}-project").mkdir()
    output = directory / f"{name}.out"
    driver = cluster.run(output, [*(launch if name == "outlast" else [sys.executable, script]), *flags], project)

    def read() -> list[list[float]]:
        return sorted([*map(float, line.split())] for line in log.read_text().split("\n")[:-1])

    deadline = time.monotonic() + START_TIMEOUT_S
    while len({worker for _, step, worker in read() if step > 3}) < args.nodes:
        assert driver.poll() is None and time.monotonic() < deadline, output.read_text()
        time.sleep(0.2)
    first = time.time() + CALM_S
    for number in range(args.preemptions):
        at, host = first + number * args.interval_s, 1 + number % args.nodes
        time.sleep(max(0, at - time.time()))
        cluster.kill_node(host)
        time.sleep(args.replace_s)
        cluster.add_node(host)
    end = first + args.preemptions * args.interval_s
    time.sleep(max(0, end - time.time()))
    assert driver.poll() is None, output.read_text()
    driver.send_signal(signal.SIGKILL)
    reached = {step: at for at, step, _ in reversed(read())}.values()
    calm, later = (sorted(at for at in reached if a <= at < b) for a, b in ((first - CALM_S, first), (first, end)))
    calm_steps_s, steps_s = (len(calm) - 1) / (calm[-1] - calm[0]), len(later) / (end - first)
    stall_s = max(b - a for a, b in itertools.pairwise([calm[-1], *later, end]))
    values = {"calm_steps_s": calm_steps_s, "steps_s": steps_s, "kept": steps_s / calm_steps_s}
    return {key: round(value, 2) for key, value in (values | {"longest_stall_s": stall_s}).items()}


def compare(args: argparse.Namespace) -> dict[str, Any]:
    """Measure both trainers on one cluster."""
    sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/support"))  # as pytest does for these helpers
    from hosts import Cluster
    from ray_cluster import RayCluster

    if os.geteuid():
        sys.exit("network namespaces can't be created: run as root")
    with Cluster(args.nodes + 1).made() as network, tempfile.TemporaryDirectory(prefix="outlast-bench-") as directory:
        env = {"GLOO_SOCKET_IFNAME": "eth1"}  # the namespaces share one host name
        cluster = RayCluster(network.names, network.hosts, Path(directory), env)
        try:
            cluster.start_head("--include-dashboard=false")
            for host in range(1, args.nodes + 1):
                cluster.add_node(host)
            return {name: measure(cluster, name, args) for name in ("outlast", "ray_train")}
        finally:
            cluster.close()


def main() -> None:
    """Run the benchmark, or act as one of its trainers."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=3, help="the number of worker nodes")
    parser.add_argument("--preemptions", type=int, default=1, help="the number of nodes to kill")
    parser.add_argument("--interval-s", type=float, default=80.0, help="the time from one preemption to the next")
    parser.add_argument("--replace-s", type=float, default=10.0, help="the time until a new node is started")
    parser.add_argument("--microbatch-s", type=float, default=0.25, help="the duration of a microbatch")
    parser.add_argument("--checkpoint-every", type=int, default=10, help="the number of steps between checkpoints")
    parser.add_argument("--elastic", action="store_true", help="let Ray Train restart with one worker less")
    parser.add_argument("--driver", help=argparse.SUPPRESS)
    parser.add_argument("--directory", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.driver:
        (train_with_outlast if args.driver == "outlast" else drive_ray_train)(args)
    else:
        settings = {name: value for name, value in vars(args).items() if value is not None}
        print(json.dumps(settings | compare(args)))


if __name__ == "__main__":
    main()
