"""Compare the step time and network traffic of outlast and DistributedDataParallel on a rate-limited link.

    python -m bench slow_link [--mbit 500] [--microbatches 1 4] [--variants ddp data-parallel exact] [--dtype float32]
    python -m bench slow_link --variants ddp ddp-bf16 data-parallel --codec none bf16 int8      # rounded gradients
    python -m bench slow_link --microbatches 1 --variants exact --steps 5        # one measurement, in about 30 s
    python -m bench slow_link --rtt-ms 30 --layer-size 4096 --compute-s 0.3 --microbatches 1 --steps 30     # latency
    python -m bench slow_link --mbit 2000 --flow-mbit 250 --connections 1 8 --microbatches 1    # a limit per connection
    python -m bench slow_link --mbit 1000 --layer-size 16777216 --microbatches 6 --compute-s 6 --slowdown 2 \\
        --variants data-parallel whole-shares        # a gradient of 1 GB and a straggler, in about 5 minutes

The manual's table is from these options, each with `--compute-s 1 --microbatches 4`:

    --mbit 250 --variants ddp ddp-bf16 data-parallel --codec none bf16 int8
    --mbit 250 --variants ddp exact
    --mbit 250 --variants ddp data-parallel --dtype float32
    --mbit 1000 --variants ddp data-parallel

Two groups train in network namespaces of their own, which needs root privileges and iproute2. The model's layers sleep
instead of computing, a third of the time in the forward pass and the rest in the backward pass, so the result doesn't
depend on this host's compute speed. Each microbatch has its own normally distributed gradient. The variants are:

    ddp              DistributedDataParallel over Gloo
    ddp-bf16         the same, with torch's `bf16_compress_hook`
    data-parallel    `outlast.run` without options, launched with `--data-parallel 2`
    whole-shares     the same, with an empty gradient hook, which keeps outlast from splitting a share between groups
    exact            `outlast.run` with exact accumulation and `accumulate_in_backward=True`
    exact-deferred   `outlast.run` without options: gradients are freed only after each microbatch

By default, the gradients are those of mixed precision: bfloat16 values in float32 tensors. outlast has a token, so it
encrypts its connections unless you pass `--no-encrypt`. DDP's are never encrypted.

Prints one JSON line per variant, codec and number of microbatches. The first two steps are not measured.

    step_s, range_s           median step time, and the shortest and longest
    bytes                     median bytes sent per parameter, group and step, as the network interface counts them
    step_ratio, bytes_ratio   the same, relative to ddp
    matches_ddp, equals_ddp   whether a sample of the final weights equals ddp's, up to rounding and exactly
"""

import argparse
import json
import secrets
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import asdict, dataclass, fields
from itertools import pairwise, product
from pathlib import Path
from typing import Any

import psutil
import torch
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook

import outlast
from bench.common.netns import NamespaceError, connect, namespaces, python_in
from bench.common.sleeping_model import GRADIENT_SCALE, SleepingModel
from outlast.core.replication.transport import cross_group
from outlast.utils.host.memory import retain_freed_memory
from outlast.utils.processes.safe_stdout import fast_exit

VARIANTS = ("ddp", "ddp-bf16", "data-parallel", "whole-shares", "exact", "exact-deferred")
DEFAULT_VARIANTS = ("ddp", "data-parallel", "exact", "exact-deferred")
DATA_PARALLEL_VARIANTS = ("data-parallel", "whole-shares")
DDP_VARIANTS = ("ddp", "ddp-bf16")
CODECS = ("none", "bf16", "int8")
DTYPES = {
    "mixed": (torch.float32, torch.bfloat16),
    "float32": (torch.float32, torch.float32),
    "bfloat16": (torch.bfloat16, torch.bfloat16),
}
"""The dtype of the weights, and the one in which their gradients are computed."""
GROUPS = 2
WARM_UP_STEPS = 2


@dataclass(frozen=True)
class Setting:
    """One measurement. `microbatches` and `compute_s` are per group and step, and `layer_size` counts parameters."""

    variant: str
    microbatches: int
    connections: int
    mbit: int
    flow_mbit: int
    rtt_ms: float
    layers: int
    layer_size: int
    compute_s: float
    slowdown: float
    steps: int
    dtype: str
    codec: str
    encrypt: bool

    @property
    def parameters(self) -> int:
        """The size of the model."""
        return self.layers * self.layer_size

    def microbatch_s(self, rank: int) -> float:
        """Return how long a microbatch takes in one of the two processes."""
        return self.compute_s / self.microbatches * (self.slowdown if rank else 1)


def train_ddp(setting: Setting, model: nn.Module, update: Callable[[], None], rank: int, directory: Path) -> None:
    """Train as one rank of DistributedDataParallel, and exit."""
    torch.distributed.init_process_group("gloo", f"file://{directory}/store", rank=rank, world_size=GROUPS)
    ddp = nn.parallel.DistributedDataParallel(model, init_sync=False, bucket_cap_mb=8)
    if setting.variant == "ddp-bf16":  # under its own name, DDP accepts this hook only with NCCL, although Gloo runs it
        ddp.register_comm_hook(None, lambda state, bucket: bf16_compress_hook(state, bucket))
    for step in range(setting.steps):
        for index in range(setting.microbatches):
            with ddp.no_sync() if index < setting.microbatches - 1 else nullcontext():
                number = (step * GROUPS + rank) * setting.microbatches + index
                ddp(number, setting.microbatch_s(rank)).backward()
        update()
    torch.distributed.barrier()
    fast_exit(0)  # destroying DDP's process group right after a collective can hang


def train_outlast(
    setting: Setting,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    update: Callable[[], None],
    rank: int,
    directory: Path,
) -> None:
    """Train as one replica group."""
    is_data_parallel = setting.variant in DATA_PARALLEL_VARIANTS
    num_shares = 1 if is_data_parallel else GROUPS  # that flag multiplies the microbatches, and averages the shares
    microbatches = setting.microbatches * num_shares
    if setting.variant == "whole-shares":
        next(model.parameters()).register_post_accumulate_grad_hook(lambda _: None)
    cross_group.CONNECTIONS = setting.connections
    options: dict[str, Any] = {"accumulate_in_backward": True} if setting.variant == "exact" else {}
    run_dir = str(directory / "run")
    with outlast.run(run_dir, model, optimizer, steps=setting.steps, microbatches=microbatches, **options) as run:
        for step in run:
            for microbatch in step:
                (model(microbatch.number, setting.microbatch_s(rank)) / num_shares).backward()
            update()


def train(setting: Setting, rank: int, interface: str, directory: Path) -> None:
    """Train as one of the two processes. The first one writes its measurements to `steps.jsonl`."""
    torch.set_num_threads(1)
    retain_freed_memory()  # outlast does this anyway, and it helps DDP too
    model = SleepingModel(setting.layers, setting.layer_size, *DTYPES[setting.dtype])
    optimizer = torch.optim.SGD(model.parameters(), lr=1 / setting.microbatches)

    def update() -> None:
        optimizer.step()
        optimizer.zero_grad()
        if rank == 0:
            counters = psutil.net_io_counters(pernic=True)[interface]
            sample = [value for weight in model.weights for value in weight.flatten()[:4].tolist()]
            record = {"t": time.monotonic(), "sent": (counters.bytes_sent + counters.bytes_recv) / GROUPS}
            with (directory / "steps.jsonl").open("a") as f:
                print(json.dumps(record | {"weights": sample}), file=f)

    if setting.variant in DDP_VARIANTS:
        train_ddp(setting, model, update, rank, directory)
    else:
        train_outlast(setting, model, optimizer, update, rank, directory)


def outlast_flags(setting: Setting, rank: int, interface: str, lighthouse: str) -> list[str]:
    """Return the settings of one group."""
    fault_tolerance = {
        "enable": "true",
        "replica_id": rank,
        "min_replica_size": GROUPS,
        "detection": "wan",
        "interface": interface,
        "lighthouse": f"http://{lighthouse}",
    }
    if setting.codec != "none":
        fault_tolerance["codec"] = setting.codec
    if not setting.encrypt:
        fault_tolerance["encrypt"] = "false"
    flags = [f"--fault_tolerance.{name}={value}" for name, value in fault_tolerance.items()]
    if setting.variant in DATA_PARALLEL_VARIANTS:
        flags.append(f"--data-parallel={GROUPS}")
    return [*flags, "--checkpoint.enable=false"]


def run_groups(setting: Setting) -> list[dict[str, Any]]:
    """Train in two new namespaces, and return the first process's record of each step."""
    with namespaces(GROUPS) as names, tempfile.TemporaryDirectory(prefix="outlast-link-") as directory:
        interface, addresses = connect(
            names[0], names[1], setting.mbit, rtt_s=setting.rtt_ms / 1e3, flow_mbit=setting.flow_mbit
        )
        lighthouse = f"{addresses[0]}:29510"
        env = {"GLOO_SOCKET_IFNAME": interface, "TORCH_CPP_LOG_LEVEL": "ERROR", "WORLD_SIZE": "1"}
        env["OUTLAST_TOKEN"] = secrets.token_hex(16)
        with ExitStack() as stack:
            if setting.variant not in DDP_VARIANTS:
                args = ["-m", "outlast.cli", "lighthouse", f"--bind={lighthouse}", "--heartbeat-timeout-ms=2000"]
                stack.enter_context(python_in(names[0], [*args, "--http=none", f"--state={directory}/state.db"], env))
            children = []
            for rank, name in enumerate(names):
                args = [__file__]
                if setting.variant not in DDP_VARIANTS:
                    flags = outlast_flags(setting, rank, interface, lighthouse)
                    args = ["-m", "outlast.script", __file__, *flags, "--"]
                worker = json.dumps([asdict(setting), rank, interface, directory])
                children.append(stack.enter_context(python_in(name, [*args, f"--worker={worker}"], env)))
            wait_for(children, setting)
        return [json.loads(line) for line in Path(directory, "steps.jsonl").read_text().splitlines()]


def wait_for(children: Sequence[subprocess.Popen[bytes]], setting: Setting) -> None:
    """Wait until all processes have succeeded, and exit if one fails or they take far too long."""
    limit_s = 120 + 5 * setting.steps * (
        setting.compute_s * setting.slowdown + 64 * setting.parameters / (1e6 * (setting.flow_mbit or setting.mbit))
    )
    deadline = time.monotonic() + limit_s
    while (codes := [child.poll() for child in children]) != [0] * len(children):
        if any(codes):
            sys.exit(f"slow_link: {setting.variant} exited with codes {codes}; see its output above")
        if time.monotonic() > deadline:
            sys.exit(f"slow_link: {setting.variant} didn't finish in {limit_s:.0f} s; see its output above")
        time.sleep(0.1)


@dataclass(frozen=True)
class Measurement:
    """The duration of each measured step, the bytes sent per parameter, and a sample of the final weights."""

    steps_s: list[float]
    num_bytes: float
    weights: Tensor


def measure(setting: Setting) -> Measurement:
    """Train one variant."""
    records = run_groups(setting)[WARM_UP_STEPS - 1 :]
    steps_s, sent = ([after[key] - before[key] for before, after in pairwise(records)] for key in ("t", "sent"))
    return Measurement(steps_s, statistics.median(sent) / setting.parameters, torch.tensor(records[-1]["weights"]))


def summarize(setting: Setting, measured: Measurement, ddp: Measurement | None) -> dict[str, Any]:
    """Return the line to print for a measurement."""
    step_s = statistics.median(measured.steps_s)
    result: dict[str, Any] = {
        "variant": setting.variant,
        "codec": setting.codec,
        "microbatches": setting.microbatches,
        "step_s": round(step_s, 3),
        "range_s": [round(min(measured.steps_s), 3), round(max(measured.steps_s), 3)],
        "bytes": round(measured.num_bytes, 3),
    }
    if ddp:
        result["step_ratio"] = round(step_s / statistics.median(ddp.steps_s), 3)
        result["bytes_ratio"] = round(measured.num_bytes / ddp.num_bytes, 3)
        is_rounded = setting.dtype == "bfloat16" or setting.codec != "none" or setting.variant == "ddp-bf16"
        tolerance = GRADIENT_SCALE * (0.1 if is_rounded else 1e-5)
        result["matches_ddp"] = torch.allclose(measured.weights, ddp.weights, atol=tolerance)
        result["equals_ddp"] = torch.equal(measured.weights, ddp.weights)
    return result | {
        "dtype": setting.dtype,
        "encrypted": setting.encrypt and setting.variant not in DDP_VARIANTS,
        "connections": setting.connections,
        "mbit": setting.mbit,
        "flow_mbit": setting.flow_mbit,
        "rtt_ms": setting.rtt_ms,
        "parameters": setting.parameters,
        "compute_s": setting.compute_s,
        "slowdown": setting.slowdown,
    }


def settings_of(args: argparse.Namespace, variant: str, microbatches: int) -> Iterator[Setting]:
    """Yield a variant's measurements: one for each number of connections and each codec that applies to it."""
    counts = [1] if variant in DDP_VARIANTS else args.connections
    codecs = args.codec if variant in DATA_PARALLEL_VARIANTS else ["none"]
    for connections, codec in product(counts, codecs):
        chosen = {"variant": variant, "microbatches": microbatches, "connections": connections, "codec": codec}
        values = vars(args) | chosen
        yield Setting(**{field.name: values[field.name] for field in fields(Setting)})


def main() -> None:
    """Run the benchmark, or act as one of its training processes."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=DEFAULT_VARIANTS, help="ratios need ddp")
    parser.add_argument("--microbatches", nargs="+", type=int, default=[1, 4], help="per group and step")
    parser.add_argument("--mbit", type=int, default=500, help="the link's rate in each direction, in Mbit/s")
    parser.add_argument("--flow-mbit", type=int, default=0, help="a lower limit for each TCP connection")
    parser.add_argument("--connections", nargs="+", type=int, default=[cross_group.CONNECTIONS], help="of outlast")
    parser.add_argument("--rtt-ms", type=float, default=0.0, help="a round-trip time to add to the link")
    parser.add_argument("--layers", type=int, default=16, help="number of layers")
    parser.add_argument("--layer-size", type=int, default=2**21, help="parameters per layer")
    parser.add_argument("--compute-s", type=float, default=3.0, help="a group's forward and backward time per step")
    parser.add_argument("--slowdown", type=float, default=1.0, help="multiplies the second group's --compute-s")
    parser.add_argument("--steps", type=int, default=7, help=f"number of steps, including {WARM_UP_STEPS} to warm up")
    parser.add_argument("--dtype", choices=DTYPES, default="mixed", help="of weights and gradients")
    parser.add_argument("--codec", nargs="+", choices=CODECS, default=["none"], help="of outlast's float accumulation")
    parser.add_argument("--no-encrypt", dest="encrypt", action="store_false", help="only authenticate the connections")
    parser.add_argument("--worker", type=json.loads, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.worker:
        values, rank, interface, directory = args.worker
        train(Setting(**values), rank, interface, Path(directory))
        return
    if args.steps <= WARM_UP_STEPS:
        parser.error(f"--steps is {args.steps}: expected more than the {WARM_UP_STEPS} warm-up steps")
    if (
        min(
            *args.microbatches,
            *args.connections,
            args.mbit,
            args.flow_mbit + 1,
            args.layers,
            args.layer_size,
            args.compute_s,
            args.slowdown,
        )
        <= 0
    ):
        parser.error("a size, rate or time is 0 or negative: expected positive values")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the namespaces are removed
    for microbatches in args.microbatches:
        measured: dict[str, Measurement] = {}
        for variant in (name for name in VARIANTS if name in args.variants):
            for setting in settings_of(args, variant, microbatches):
                try:
                    measured[variant] = measure(setting)
                except NamespaceError as e:
                    sys.exit(f"slow_link: {e}")
                print(json.dumps(summarize(setting, measured[variant], measured.get("ddp"))), flush=True)


if __name__ == "__main__":
    main()
