"""The training program of preemptions.py: one loop, written for outlast, for torchft and for plain PyTorch."""

import functools
import hashlib
import json
import os
import sys
import time
from dataclasses import asdict, dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torchft
from torch import nn

import outlast
import outlast.script

WIDTH = 64
MAX_STEPS = 1_000_000
"""More steps than a run reaches before the benchmark ends it."""
PROCESS_GROUP_TIMEOUT_IN_HEARTBEAT_TIMEOUTS = 20
"""outlast's default, which torchft gets too. With its own default, a kill during a reconfiguration costs a minute."""


@dataclass(frozen=True)
class Job:
    """The settings that the hosts of a run share. `microbatches` is per host, and each microbatch has one sample.

    Only the system "restart" uses `members`, the hosts that were started together, and `num_restarts`.
    """

    system: str
    directory: str
    num_hosts: int
    microbatches: int
    microbatch_s: float
    heartbeat_timeout_ms: int
    checkpoint_every: int
    lighthouse_port: int = 0
    num_initial_hosts: int = 0
    members: tuple[int, ...] = ()
    num_restarts: int = 0


def log(job: Job, host: int, kind: str, **fields: Any) -> None:
    """Append a record to the run's log. Its `kind` is "ready" or "commit"."""
    record = {"t": time.monotonic(), "host": host, "kind": kind, **fields}
    with Path(job.directory, "log.jsonl").open("a") as file:
        file.write(json.dumps(record) + "\n")


@functools.cache
def parse_record(line: str) -> dict[str, Any]:
    """Parse a line of the log only once, so that polling the log takes little CPU time from the hosts."""
    return json.loads(line)


def read_log(job: Job, kind: str) -> list[dict[str, Any]]:
    """Return the run's records of one kind, in time order."""
    lines = Path(job.directory, "log.jsonl").read_text().split("\n")[:-1]  # the last line may be incomplete
    records = [record for record in map(parse_record, lines) if record["kind"] == kind]
    return sorted(records, key=lambda record: record["t"])


def log_commit(job: Job, host: int, model: nn.Linear, step: int, samples: int) -> None:
    """Log a committed step, the number of samples up to it, and a hash of the weights after it."""
    digest = hashlib.sha256(model.weight.detach().numpy().tobytes()).hexdigest()[:16]
    log(job, host, "commit", step=step, samples=samples, digest=digest)


def wait_for_initial_hosts(job: Job, host: int) -> None:
    """Wait until all hosts that begin the run are ready to train, so that none misses the first step."""
    log(job, host, "ready")
    while len(read_log(job, "ready")) < job.num_initial_hosts:
        time.sleep(0.05)


def build_model() -> tuple[nn.Linear, torch.optim.Optimizer]:
    """Return the model and its optimizer, which are the same on every host."""
    torch.manual_seed(0)
    model = nn.Linear(WIDTH, WIDTH, bias=False)
    return model, torch.optim.AdamW(model.parameters())


def compute_microbatch(job: Job, model: nn.Linear, number: int) -> None:
    """Sleep, and add the gradient of a microbatch, numbered from the start of the run."""
    time.sleep(job.microbatch_s)
    inputs, targets = torch.randn(2, WIDTH, generator=torch.Generator().manual_seed(number))
    (nn.functional.mse_loss(model(inputs), targets) / job.microbatches).backward()


def save_checkpoint(state: dict[str, Any], path: Path) -> None:
    """Replace a checkpoint atomically."""
    unfinished = path.with_suffix(f".{os.getpid()}.tmp")
    torch.save(state, unfinished)
    unfinished.replace(path)


def train_outlast(job: Job, host: int) -> None:
    """Train as one of outlast's replica groups."""
    model, optimizer = build_model()
    wait_for_initial_hosts(job, host)
    with outlast.run(
        Path(job.directory, "run"),
        model,
        optimizer,
        steps=MAX_STEPS,
        microbatches=job.microbatches,
        checkpoint_every=job.checkpoint_every,
    ) as run:
        for step in run:
            for microbatch in step:
                compute_microbatch(job, model, microbatch.number)
            optimizer.step()
            optimizer.zero_grad()
            log_commit(job, host, model, int(step), samples=int(step) * job.num_hosts * job.microbatches)


def train_torchft(job: Job, host: int) -> None:
    """Train as one of torchft's replica groups."""
    model, optimizer = build_model()

    def state_dict() -> dict[str, Any]:
        return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}

    def load_state_dict(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    timeout = timedelta(milliseconds=PROCESS_GROUP_TIMEOUT_IN_HEARTBEAT_TIMEOUTS * job.heartbeat_timeout_ms)
    manager = torchft.Manager(
        torchft.ProcessGroupGloo(timeout),
        load_state_dict,
        state_dict,
        min_replica_size=1,
        store_addr="127.0.0.1",
        store_port=store.port,
        replica_id=f"host{host}",
        hostname="127.0.0.1",
        init_sync=False,
    )
    checkpoint = Path(job.directory, "checkpoint.pt")
    if checkpoint.exists():
        saved = torch.load(checkpoint)
        load_state_dict(saved)
        manager.load_state_dict(saved["manager"])
    wait_for_initial_hosts(job, host)
    while manager.current_step() < MAX_STEPS:
        first_number = (manager.current_step() * job.num_hosts + host) * job.microbatches
        manager.start_quorum()
        for number in range(first_number, first_number + job.microbatches):
            compute_microbatch(job, model, number)
        manager.allreduce(model.weight.grad).wait()
        if manager.should_commit():
            optimizer.step()
            log_commit(job, host, model, manager.current_step(), samples=manager.batches_committed() * job.microbatches)
            if manager.current_step() % job.checkpoint_every == 0 and manager.participating_rank() == 0:
                save_checkpoint(state_dict() | {"manager": manager.state_dict()}, checkpoint)
        optimizer.zero_grad()


def train_with_restarts(job: Job, host: int) -> None:
    """Train as one rank of a process group that is restarted from a checkpoint whenever the pool changes."""
    model, optimizer = build_model()
    step = samples = 0
    checkpoint = Path(job.directory, "checkpoint.pt")
    if checkpoint.exists():
        saved = torch.load(checkpoint)
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        step, samples = saved["step"], saved["samples"]
    rank, world_size = job.members.index(host), len(job.members)
    rendezvous = Path(job.directory, f"rendezvous.{job.num_restarts}").as_uri()
    torch.distributed.init_process_group("gloo", rendezvous, rank=rank, world_size=world_size)
    while step < MAX_STEPS:
        first_number = samples + rank * job.microbatches
        for number in range(first_number, first_number + job.microbatches):
            compute_microbatch(job, model, number)
        torch.distributed.all_reduce(model.weight.grad.div_(world_size))
        optimizer.step()
        optimizer.zero_grad()
        step, samples = step + 1, samples + world_size * job.microbatches
        log_commit(job, host, model, step, samples)
        if step % job.checkpoint_every == 0 and rank == 0:
            state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
            save_checkpoint(state | {"step": step, "samples": samples}, checkpoint)


def run_host(job: Job, host: int) -> None:
    """Train as one host, in a process that has finished its imports."""
    with Path(job.directory, f"host{host}.log").open("a") as output:
        os.dup2(output.fileno(), sys.stdout.fileno())
        os.dup2(output.fileno(), sys.stderr.fileno())
    os.environ |= {
        "RANK": "0",
        "WORLD_SIZE": "1",
        "GLOO_SOCKET_IFNAME": "lo",
        "REPLICA_GROUP_ID": str(host),
        "TORCHFT_LIGHTHOUSE": f"http://127.0.0.1:{job.lighthouse_port}",
    }
    torch.set_num_threads(1)
    if job.system == "torchft":
        train_torchft(job, host)
        return
    if job.system == "restart":
        train_with_restarts(job, host)
        return
    flags = [f"--data-parallel={job.num_hosts}", f"--job.run_dir={job.directory}/run"]
    flags += [f"--fault_tolerance.detection={job.heartbeat_timeout_ms / 1000}"]
    sys.exit(outlast.script.main([__file__, *flags, "--", json.dumps(asdict(job))]))


if __name__ == "__main__":  # as `outlast.script` runs this file
    train_outlast(Job(**json.loads(sys.argv[1])), int(os.environ["REPLICA_GROUP_ID"]))
