"""Check determinism, fault tolerance and speed on a GPU, which the test suite cannot. Run it with `scripts/gpu`.

Prints one line per check, and then a report for pasting into an issue. A part that needs a missing library is skipped.
The output directory holds `claims.json` and each run's log and events, which `outlast audit`
can read on any machine. A part that hangs is killed. Without a GPU, all parts run on CPU with a smaller model.
"""

import argparse
import gzip
import json
import os
import re
import secrets
import shutil
import signal
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

import torch
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from bench import ROOT
from bench.gpu import gradient_sums
from bench.gpu.harness import Harness, SkippedError
from bench.gpu.report import format_report
from outlast.core.gradients.numerics import fixed_point, tensor_hash
from outlast.errors import EXIT_REFUSED, EXIT_STOPPED
from outlast.utils.host.gpus import count_gpus, has_driver
from outlast.utils.host.memory import available_memory

HERE = Path(__file__).parent
TWO_GROUPS = ["--fault_tolerance.group_size=2", "--fault_tolerance.min_replica_size=2", "--training.min_unit_ms=30"]
"""Two groups that wait for each other, so a run can't finish before the kill or before the killed group rejoins."""
KILL = ["--groups=2", *TWO_GROUPS, "--chaos", "kill g1 at step 4"]
SCRIPT_KILL = [flag for flag in KILL if "min_unit_ms" not in flag]


def kernels(h: Harness) -> None:
    """Check that the device's fixed-point sums, means and hashes match the CPU's."""
    g = torch.randn(1_000_003) * 10 ** (-16 * torch.rand(1_000_003))
    results = list[list[Any]]()
    for device in ("cpu", h.device):
        total, peak = torch.zeros(g.shape, dtype=torch.int64, device=device), torch.zeros(1, device=device)
        for first in (True, False):
            fixed_point.add(total, g.to(device), peak, 1.0, 48, first)
        mean = torch.empty(g.shape, device=device)
        fixed_point.mean(total, mean, 2.0**-48 / 1234.5)
        results.append([total.cpu(), mean.cpu(), tensor_hash.device_hash(g.to(device)).cpu(), peak.cpu()])
    identical = all(a.equal(b) for a, b in zip(*results, strict=True))
    backend = "Triton kernels" if h.device == "cuda" and fixed_point.triton_kernels() else "plain torch"
    h.report("sums, means and hashes are bitwise identical to the CPU's", identical, backend)


def folding(h: Harness) -> None:
    """Check the encodings, and that folding, overlap and a failed all-reduce change no bit of the mean gradient."""
    lossy = gradient_sums.lossy_encodings(h.device)
    h.report("the encodings of the sums are lossless", not lossy, ", ".join(lossy) or "bfloat16, float32, packed, raw")
    wrong = list[str]()
    for dtype, units, encoding in gradient_sums.CASES:
        expected = gradient_sums.mean_alone("cpu", dtype, units, folds=False)
        for scenario, means in gradient_sums.folded_means(h.device, dtype, units, encoding).items():
            if not all(mean.equal(expected) for mean in means):
                wrong.append(f"{scenario} with {encoding.name}")
    detail = ", ".join(wrong) or "alone, with an overlapped all-reduce, and with an interrupted one"
    h.report("gradients accumulated during backward are bitwise identical to the CPU's after it", not wrong, detail)


def memory(h: Harness) -> None:
    """Compare the peak memory of a custom loop with that of plain PyTorch and DDP."""
    cases = ["plain", "float", "exact", "plain-bf16", "float-bf16", "plain-two", "float-two"]
    peaks = h.measure("memory", "gpu_memory", *cases)
    for kind, extra in (("exact", 5), ("float", 0.5)):
        claim = f"{kind} accumulation needs at most {extra} bytes more than plain PyTorch"
        detail = f"{peaks[kind]} bytes per parameter, against {peaks['plain']}"
        h.report(claim, peaks[kind] <= peaks["plain"] + extra, detail)
    for option, claim, peer in (("bf16", "in bfloat16", "plain PyTorch"), ("two", "on two groups", "DDP")):
        own, other = peaks[f"float-{option}"], peaks[f"plain-{option}"]
        h.report(f"bytes per parameter {claim}", True, f"{own}, against {other} for {peer}")


def overhead(h: Harness) -> None:
    """Measure a custom loop's step time beside plain PyTorch's and DDP's. Two processes share the GPU, over Gloo."""
    sizes = ["--width=1024", "--rows=64"] if h.gpu else ["--width=32", "--rows=2"]
    times = h.measure("overhead", "loop", "--rounds=1", f"--device={h.device}", *sizes)
    for peer, base, variants in (
        ("plain PyTorch", "plain", ("float", "exact")),
        ("DDP", "ddp", ("data_parallel", "groups")),
    ):
        ratios = [times[f"{variant}_ratio"][0] for variant in variants]
        detail = "{:.2f} with float accumulation, {:.2f} with exact".format(*ratios)
        h.report(f"step time relative to {peer}", True, f"{detail}; {peer} takes {times[base]} ms")


def again(h: Harness) -> None:
    """Check that two plain runs are identical."""
    h.run("again", "train", *h.small_model_args)
    h.check_identical("two runs", "again")


def killed(h: Harness) -> None:
    """Kill one of two groups that communicate over Gloo."""
    h.run("killed", "launch", *h.small_model_args, *KILL)
    h.check_identical("two groups, one killed and healed", "killed", heals=1)


def replayed(h: Harness) -> None:
    """Replay the run of the part `killed` in one process, and inspect its last step."""
    if not (h.out / "killed").exists():
        h.run("killed", "launch", *h.small_model_args, *KILL)
    step = max(event["step"] for event in h.events("killed", "commit"))
    with h.start("replayed", "replay", str(h.out / "killed"), f"--step={step}") as process:
        h.wait_for_exit("replayed", process)
    h.report("a replay reproduces the steps of two groups", True, f"up to step {step}")


def stopped(h: Harness) -> None:
    """Stop a run with SIGTERM, and resume it from its checkpoint."""
    with h.start(
        "stopped", "train", *h.small_model_args, h.run_dir_flag("stopped"), "--training.min_unit_ms=100"
    ) as process:
        h.wait(lambda: len(h.events("stopped", "commit")) >= 2 or process.poll() is not None, "the first two steps")
        process.terminate()
        h.wait_for_exit("stopped", process, EXIT_STOPPED)
    h.run("stopped", "train", *h.small_model_args)
    if not any(e["action"] == "load" for e in h.events("stopped", "checkpoint")):
        raise ChildProcessError("the run started from scratch instead of loading its checkpoint; see stopped.log")
    h.check_identical("stopped by SIGTERM and resumed from its checkpoint", "stopped")


def compiled(h: Harness) -> None:
    """Compare two separately compiled runs with grouped-query attention and document masking, one with a kill."""
    args = [*h.small_model_args, "--compile.enable=true", "--training.mixed_precision_param=bfloat16"]
    args += ["--data.document_mask=true", "--model.n_kv_heads=2"]
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as caches:
        with h.start(
            "compiled", "train", *args, h.run_dir_flag("compiled"), TORCHINDUCTOR_CACHE_DIR=f"{caches}/a"
        ) as first:
            h.run("compiled-again", "launch", *args, *KILL, TORCHINDUCTOR_CACHE_DIR=f"{caches}/b")
            h.wait_for_exit("compiled", first)
    h.check_identical("compiled twice, in bfloat16, once with a kill", "compiled-again", "compiled", heals=1)


def script(h: Harness) -> None:
    """Run a custom training loop on one group, and on two groups with a kill, without and with overlap."""
    args = ["launch", str(HERE / "loop_training.py")]
    with h.start("script", *args, "--groups=1", h.run_dir_flag("script")) as alone:
        h.run("script-killed", *args, *SCRIPT_KILL)
        h.wait_for_exit("script", alone)
    h.check_identical("custom training loop, one group killed", "script-killed", "script", heals=1)
    h.run("script-overlapped", *args, *SCRIPT_KILL, ACCUMULATE_IN_BACKWARD="1")
    h.check_identical("the same with accumulate_in_backward=True", "script-overlapped", "script", heals=1)


def run_with_kernels(h: Harness, kind: str) -> None:
    """Run kernels_training.py on one group as `KIND`, and on two with a kill as `KIND-killed`, with empty caches."""
    for name, flags in ((kind, ["--groups=1"]), (f"{kind}-killed", SCRIPT_KILL)):
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as cache:
            env = {"TORCHINDUCTOR_CACHE_DIR": cache, "TRITON_CACHE_DIR": cache}
            h.run_script(name, HERE / "kernels_training.py", *flags, "--", kind, **env)


def autotuned(h: Harness) -> None:
    """Check that all processes choose the same candidate of an autotuned Triton kernel."""
    h.require_gpu_and("triton")
    run_with_kernels(h, "autotuned")
    h.check_identical("an autotuned kernel, one group killed", "autotuned-killed", "autotuned", heals=1)


def lengths(h: Harness) -> None:
    """Check that a recompilation for new lengths gets no group killed or rejected. It may change the rounding."""
    run_with_kernels(h, "lengths")
    starts, reasons = len(h.events("lengths-killed", "spawn")), h.events("lengths-killed", "nondeterminism")
    detail = "bitwise identical" if h.digest("lengths-killed") == h.digest("lengths") else "other weights"
    detail += f"; {reasons[0]['reason']}" if reasons else ""
    h.report(
        "a compiled model with varying lengths restarts only when killed", starts == 3, f"{starts} starts, {detail}"
    )


def save_tiny_llama(directory: Path) -> None:
    """Save a model and a tokenizer for the QLoRA script. One adapter is large enough for paged optimizer state."""
    from tokenizers import Tokenizer, models
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast, logging

    logging.disable_progress_bar()
    sizes = {"hidden_size": 64, "intermediate_size": 448, "num_hidden_layers": 1, "num_attention_heads": 2}
    LlamaForCausalLM(LlamaConfig(vocab_size=32, **sizes)).save_pretrained(directory)
    words = Tokenizer(models.WordLevel({str(number): number for number in range(32)}, "2"))
    PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="1").save_pretrained(directory)


def qlora(h: Harness) -> None:
    """Run the tests' unmodified QLoRA script, with `paged_adamw_8bit`, through a kill, a stop and a resume."""
    h.require_gpu_and("bitsandbytes", "peft", "trl")
    os.environ.update(HF_HUB_OFFLINE="1", USE_HUB_KERNELS="NO")  # nothing is downloaded
    save_tiny_llama(model := h.out / "qlora-model")
    script = ROOT / "tests" / "programs" / "qlora.py"
    launch = [script, "--data-parallel=2", "--fault_tolerance.min_replica_size=2"]
    h.run_script("qlora", *launch, "--", str(model))
    h.run_script(
        "qlora-faults", *launch, "--chaos=kill g1 at step 3", "--", str(model), expected=EXIT_STOPPED, STOP_AT="5"
    )
    h.run_script("qlora-faults", *launch, "--chaos=", "--", str(model))
    h.check_identical("QLoRA with a paged optimizer, killed, stopped and resumed", "qlora-faults", "qlora", heals=1)


def large_model_args(h: Harness, groups: int) -> list[str]:
    """Return the arguments for the 1B model, with fewer layers if `groups` replicas don't fit on the GPU."""
    args = ["--config", str(ROOT / "configs" / "llama3_1B.toml"), "--data.path=", "--checkpoint.enable=false"]
    args += ["--metrics.digest_every=0", "--training.steps=9", "--lr_scheduler.warmup_steps=4"]
    if not h.gpu:
        return [*args, "--model.flavor=demo", "--model.n_layers=1", "--training.seq_len=32", "--compile.enable=false"]
    args.append("--training.device=cuda")
    free = torch.cuda.mem_get_info()[0]
    if groups > 1:  # groups keep copies of their state in host memory
        free = min(free, available_memory()) // groups
    if free > 60e9:
        return [*args, "--model.vocab_size=128256"]
    layers = max(1, min(16, int((free - 6e9) / 2.3e9)))  # a block: 61M parameters of 20 bytes, plus activations
    return [*args, "--model.vocab_size=32768", f"--model.n_layers={layers}"]


def num_parameters(h: Harness, name: str) -> int:
    """Return the parameter count of a run's model."""
    return h.events(name, "start")[0]["parameters"]


def speed(h: Harness) -> None:
    """Measure the large model's throughput over steps 4 to 6. Earlier steps compile, and step 8 is profiled."""
    trace = ["--profiling.enable=true", "--profiling.first_step=8", "--profiling.steps=1"]
    h.run("speed", "train", *large_model_args(h, 1), "--training.global_batch_size=16", "--metrics.log_freq=3", *trace)
    board = EventAccumulator(str(next((h.out / "speed").rglob("*tfevents*")))).Reload()
    tags: Any = board.Tags()["scalars"]
    metrics = {tag: e.value for tag in tags for e in board.Scalars(tag) if e.step == 6}
    mfu = f"MFU {metrics['mfu']:.1%}" if "mfu" in metrics else "no MFU (this device's peak FLOPS are unknown)"
    detail = f"{metrics['tokens_per_second']:,.0f} tokens/s, {mfu}, {metrics['memory_gb']:.1f} GB"
    h.report(f"a model of {num_parameters(h, 'speed') / 1e6:,.1f}M parameters trains", bool(h.digest("speed")), detail)
    file = next((h.out / "speed" / "profile").glob("*.json.gz"))
    detail = summarize_kernels(
        json.loads(gzip.decompress(file.read_bytes()))["traceEvents"], "kernel" if h.gpu else "cpu_op"
    )
    h.report("step time by kernel", bool(detail), detail or "no kernel was traced")


def summarize_kernels(trace: list[dict[str, Any]], category: str) -> str:
    """Summarize the slowest kernels of a profiled step. Nested events count toward the outer one."""
    kernels = sorted((e for e in trace if e.get("cat") == category), key=lambda e: e["ts"])
    if not kernels:
        return ""
    durations_us, latest_end = defaultdict[str, float](float), 0.0
    for e in kernels:
        begin, latest_end = max(latest_end, e["ts"]), max(latest_end, e["ts"] + e["dur"])
        durations_us[re.sub(r"^void |^autograd.*: |<.*|\(.*|\d+$", "", e["name"])[:40]] += latest_end - begin
    total_us = latest_end - kernels[0]["ts"]
    parts = [f"{name} {us / total_us:.0%}" for name, us in sorted(durations_us.items(), key=lambda item: -item[1])[:6]]
    return ", ".join([*parts, f"between kernels {1 - sum(durations_us.values()) / total_us:.0%}"])


def exchange(h: Harness) -> None:
    """Measure the all-reduce and a heal with the large model. Tiny microbatches make compute time negligible."""
    tiny = ["--compile.enable=false", "--training.seq_len=32", "--training.global_batch_size=4"]
    h.run("exchange", "launch", *large_model_args(h, 2), *tiny, *KILL)
    size, seconds = num_parameters(h, "exchange"), min(e["seconds"] for e in h.events("exchange", "commit"))
    heals = [e["bytes"] / 1e9 / e["seconds"] for e in h.events("exchange", "heal") if not e["replayed"]]
    sent = (4 + 4) * size / 2  # in float32, each group sends half of its only microbatch's gradient, and half the means
    detail = f"{sent / 1e9 / seconds:.2f} GB/s each way, averaged over a step; heal {max(heals, default=0):.2f} GB/s"
    h.report(f"{size / 1e6:,.1f}M parameters exchanged and healed", bool(heals and h.digest("exchange")), detail)


def rounds(h: Harness) -> None:
    """Run semi-synchronous training with a codec and overlapped synchronization."""
    settings = (
        "semi_sync_method=diloco",
        "sync_steps=3",
        "fragment_sync_delay=1",
        "fragment_update_alpha=0.5",
        "codec=int4",
    )
    h.run(
        "rounds",
        "launch",
        *h.small_model_args,
        "--groups=2",
        *TWO_GROUPS,
        *(f"--fault_tolerance.{s}" for s in settings),
    )
    h.report("semi-synchronous training passes the audit", True, h.digest("rounds"))


def checked(h: Harness) -> None:
    """Run `outlast check` on the GPU."""
    with h.start("checked", "check", "--seconds=10") as process:
        h.wait_for_exit("checked", process)
    gpus = [line for line in h.read_log("checked").splitlines() if line.startswith("GPU")]
    h.report("`outlast check` finds no fault", bool(gpus or not h.gpu), " ".join([*gpus, h.last_line("checked")]))


def refused(h: Harness) -> None:
    """Check that NCCL is rejected when there are fewer GPUs than groups."""
    args = [
        "launch",
        *h.small_model_args,
        "--groups=2",
        *TWO_GROUPS,
        "--fault_tolerance.process_group=nccl",
        h.run_dir_flag("refused"),
    ]
    with h.start("refused", *args) as process:
        h.wait_for_exit("refused", process, EXIT_REFUSED)
    rejected_early = "nccl" in h.read_log("refused").lower() and not (h.out / "refused").exists()
    h.report("NCCL with fewer GPUs than groups is rejected at startup", rejected_early, h.last_line("refused"))


def flash(h: Harness) -> None:
    """Train a model with a head size of 256, for which some FlashAttention kernels aren't deterministic."""
    h.require_gpu_and("transformers")
    from transformers import utils

    versions = [n for n in (2, 3, 4) if getattr(utils, f"is_flash_attn_{n}_available", bool)()]
    if not versions:
        raise SkippedError("needs FlashAttention")
    for version in versions:
        name = f"flash-{version}"
        h.run_script(name, HERE / "flash_training.py", "--data-parallel=1", "--", f"flash_attention_{version}")
        reasons = [event["reason"] for event in h.events(name, "nondeterminism")]
        detail = reasons[0] if reasons else "reproducible"
        h.report(f"FlashAttention {version} trains with a head size of 256", bool(h.digest(name)), detail)


def run_ranks(h: Harness, name: str, num_groups: int, num_ranks: int) -> str:
    """Run ranks_training.py with one GPU for each rank, and return its output."""
    total = num_groups * num_ranks
    if h.gpu and len(h.all_gpus) < total:
        raise SkippedError(f"needs {total} GPUs")
    flags = [f"--data-parallel={total}", f"--ranks-per-group={num_ranks}"]
    flags.append(f"--fault_tolerance.min_replica_size={num_groups}")
    h.run_script(name, HERE / "ranks_training.py", *flags, CUDA_VISIBLE_DEVICES=",".join(h.all_gpus))
    return h.read_log(name)


def run_ddp(h: Harness, name: str, claim: str, *args: str) -> None:
    """Run ddp_training.py on two ranks under torchrun, and under outlast with a kill, and compare their weights."""
    if h.gpu and len(h.all_gpus) < 2:
        raise SkippedError("needs 2 GPUs")
    script = HERE / "ddp_training.py"
    env = {"CUDA_VISIBLE_DEVICES": ",".join(h.all_gpus), "OMP_NUM_THREADS": "1"}
    h.run_under_torchrun(f"{name}-plain", script, 2, *args, **env)
    (marker := h.out / f"{name}-kill").mkdir()
    flags = ["--nproc-per-node=2", "--checkpoint.interval=4", "--checkpoint.async_mode=disabled"]
    h.run_script(name, script, *flags, "--", *args, KILL_MARKER=str(marker), **env)
    plain, launched = (re.findall(r"weights: (\w+)", h.read_log(each)) for each in (f"{name}-plain", name))
    has_resumed = "resumed from step" in h.read_log(name)
    detail = f"{', '.join([*launched, *plain])}{'' if has_resumed else '; no resume'}"
    h.report(f"{claim}: bitwise as under torchrun", bool(plain) and launched == plain and has_resumed, detail)


def ddp(h: Harness) -> None:
    """Kill a rank of an unchanged DDP script."""
    run_ddp(h, "ddp", "unchanged DDP script, one rank killed")


def ddp_compiled(h: Harness) -> None:
    """Kill a rank of the same script with `torch.compile`."""
    run_ddp(h, "ddp-compiled", "the same with torch.compile", "compile")


def rings(h: Harness) -> None:
    """Check that three ranks add in the same order in two launches. Otherwise a restarted group would be rejected."""
    logs = [run_ranks(h, name, 1, 3) for name in ("rings", "rings-again")]
    probes = {probe for log in logs for probe in re.findall(r"all-reduce probe: (\w+)", log)}
    h.report("three ranks add in the same order after a restart", len(probes) == 1, ", ".join(sorted(probes)))


def shared(h: Harness) -> None:
    """Check that a script whose two groups choose the same two GPUs gets a warning."""
    h.require_gpu_and()
    found = re.search(r"rank 0 of this group was given \S+ but its model is on [\w:]+", run_ranks(h, "shared", 2, 2))
    h.report("groups on the same GPUs get a warning", bool(found), found[0] if found else "no warning")


def run_on_two_hosts(h: Harness, name: str, args: list[str], chaos: str = "", **env: str) -> None:
    """Run two launchers that NCCL treats as separate hosts, and gather their events in the run directory `name`.

    Their own run directories are `NAME-survivor` and `NAME-victim`. The second gets the faults in `chaos`.
    """
    survivor, victim, lighthouse = f"{name}-survivor", f"{name}-victim", f"{name}-lighthouse"
    env |= {"OUTLAST_TOKEN": secrets.token_hex(16), "NCCL_SOCKET_IFNAME": "lo", "NCCL_IB_DISABLE": "1"}
    with h.start(lighthouse, "lighthouse", "--bind=127.0.0.1:0", "--heartbeat-timeout-ms=500", "--state=none"):
        found = h.wait(lambda: re.search(r"on (http://\S+)\n", h.read_log(lighthouse)), "the lighthouse to start")
        backend = "nccl" if h.gpu else "gloo"
        args = ["launch", *args, "--groups=1", "--lighthouse", found[1], f"--fault_tolerance.process_group={backend}"]
        with (
            h.start(survivor, *args, h.run_dir_flag(survivor), NCCL_HOSTID=survivor, **env) as first,
            h.start(victim, *args, h.run_dir_flag(victim), f"--chaos={chaos}", NCCL_HOSTID=victim, **env) as second,
        ):
            h.wait_for_exit(survivor, first)
            h.wait_for_exit(victim, second)
    for host in (survivor, victim):
        shutil.copytree(h.out / host / "events", h.out / name / "events", dirs_exist_ok=True)


def buffers(h: Harness) -> None:
    """Overwrite all freed memory while NCCL sends gradients. A buffer that is freed too early changes the weights."""
    script = str(HERE / "loop_training.py")
    h.run("buffers-alone", "launch", script, "--groups=1")
    flags = [flag for flag in TWO_GROUPS if "min_unit_ms" not in flag]
    run_on_two_hosts(h, "buffers", [script, *flags], ACCUMULATE_IN_BACKWARD="1", OVERWRITE_FREED_MEMORY="1")
    h.check_identical("freed memory overwritten during the transfers", "buffers", "buffers-alone")


def nccl(h: Harness) -> None:
    """Run two groups over NCCL. One is killed, and later paused."""
    args = [*h.small_model_args, *TWO_GROUPS, "--training.min_unit_ms=100"]
    run_on_two_hosts(h, "nccl", args, "kill at step 3; stop for 3s at step 7")
    h.check_identical(f"two launches over {'NCCL' if h.gpu else 'Gloo'}, one group killed and paused", "nccl", heals=1)
    starts = [len(h.events(name, "spawn")) for name in ("nccl-survivor", "nccl-victim")]
    h.report("only the killed group restarted", starts == [1, 2], f"{starts[0]} and {starts[1]} starts")


PARTS = {
    part.__name__: part
    for part in (
        *(kernels, folding, memory, again, killed, replayed, stopped, compiled, script),
        *(autotuned, lengths, qlora, flash, overhead, speed, exchange, rounds, checked, refused),
        *(ddp, ddp_compiled, rings, shared, buffers, nccl),
    )
}
"""The parts by name. Those most likely to hang come last."""


def main() -> int:
    parser = argparse.ArgumentParser("scripts/gpu", description=__doc__)
    parser.add_argument("--out", default=time.strftime("runs/gpu-%Y%m%d-%H%M%S"), help="output directory to create")
    parser.add_argument("--minutes", type=float, default=19.5, help="time limit for all parts together")
    parser.add_argument(
        "--parts", nargs="+", choices=PARTS, default=PARTS, metavar="PART", help="parts to run, from: %(choices)s"
    )
    args = parser.parse_args()
    out = Path(args.out).absolute()
    if not args.minutes > 0:
        parser.exit(EXIT_REFUSED, f"scripts/gpu: --minutes {args.minutes:g}: expected more than 0\n")
    try:
        out.mkdir(parents=True)
    except OSError as e:
        parser.exit(EXIT_REFUSED, f"scripts/gpu: --out {out}: {e.strerror}; expected a new, writable directory\n")

    def stop(*_: object) -> None:
        parser.exit(EXIT_STOPPED, f"scripts/gpu: interrupted; partial results are in {out}\n")

    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):  # exit cleanly, so that subprocesses are killed
        signal.signal(signum, stop)
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    all_gpus = [str(index) for index in range(count_gpus() or 0)] if visible is None else visible.split(",")
    os.environ["CUDA_VISIBLE_DEVICES"] = all_gpus[0] if all_gpus else ""  # most checks assume a single GPU
    gpu = torch.cuda.get_device_name() if torch.cuda.is_available() else ""
    print(f"torch {torch.__version__}, {gpu or 'no GPU: running on CPU with a smaller model'}", flush=True)
    if has_driver() and not gpu:
        print("found a GPU driver, but torch can't use it; set PYTHON to an interpreter with a GPU build of torch")
    h = Harness(out, gpu, args.minutes, all_gpus)
    for name, part in PARTS.items():
        if name in args.parts:
            h.run_part(part)
    num_passed = sum(c.holds for c in h.checks)
    print(f"{num_passed} of {len(h.checks)} checks passed on {gpu or 'the CPU'}; events and logs: {out}")
    (out / "report.txt").write_text((report := format_report(h)) + "\n")
    print(f"\nTo report a bug or share these results, paste the following. It is also in report.txt.\n\n{report}")
    return int(num_passed < len(h.checks))


if __name__ == "__main__":
    sys.exit(main())
