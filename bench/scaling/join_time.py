"""Measure how long a new host takes to join a bucket's pool, and to leave it on SIGTERM.

    python -m bench join_time [--programs loop transformers] [--rtt-ms 50] [--python PATH ...]

One host trains, in microbatches that mostly sleep. A second one then starts with an empty disk. The bucket is moto on
loopback, and delays each request by --rtt-ms. To compare versions, give --python an interpreter of each.
Prints one JSON line per interpreter and program:

    found_s     seconds from the command until the launcher has found the lighthouse
    forked_s    until it has forked the rank, whose imports are then complete
    started_s   until the script has reached its loop
    joined_s    until its first committed step
    cpu_s       the CPU time of the new host's processes until then, which depends less on other load
    requests    its requests to the bucket until then
    left_s      seconds from SIGTERM to its exit, or null if that takes more than ten
"""

import argparse
import json
import logging
import os
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
from moto.server import DomainDispatcherApplication, create_backend_app
from werkzeug.serving import make_server

from outlast.core.events import read_events

TIMEOUT_S, LEAVE_S = 300, 10

PROGRAMS = {
    "loop": """
import time, torch, outlast
torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW(model.parameters())
with outlast.run("run", model, optimizer, steps=10**5, microbatches=2, checkpoint_every=20) as run:
    for step in run:
        for microbatch in step:
            time.sleep(0.1)
            microbatch.backward(model(torch.randn(4, 8)).square().mean(), 1)
        optimizer.step()
        optimizer.zero_grad()
""",
    "transformers": """
import time, torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments
torch.manual_seed(0)
sizes = dict(vocab_size=64, hidden_size=16, intermediate_size=32, num_hidden_layers=1, num_attention_heads=2)
model = LlamaForCausalLM(LlamaConfig(**sizes))
model.register_forward_hook(lambda *_: time.sleep(0.1))
data = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(64, (256, 8))]
args = TrainingArguments(
    "out", max_steps=10**5, gradient_accumulation_steps=2, save_steps=20, use_cpu=True, report_to="none"
)
Trainer(model, args, train_dataset=data).train()
""",
}


@contextmanager
def serve_bucket(rtt_s: float, requests: Counter[str]) -> Iterator[str]:
    """Serve a bucket and yield its endpoint. `requests` counts the requests by access key."""
    moto = DomainDispatcherApplication(create_backend_app)

    def respond(environ: dict[str, Any], start_response: Callable[..., Any]) -> Any:
        requests[environ.get("HTTP_AUTHORIZATION", "").partition("Credential=")[2].partition("/")[0]] += 1
        time.sleep(rtt_s)
        return moto(environ, start_response)

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = make_server("127.0.0.1", 0, respond, threaded=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    endpoint = f"http://127.0.0.1:{server.port}"
    urllib.request.urlopen(urllib.request.Request(f"{endpoint}/bucket", method="PUT")).close()
    try:
        yield endpoint
    finally:
        server.shutdown()


@contextmanager
def run_host(python: str, disk: Path, endpoint: str) -> Iterator[psutil.Popen]:
    """Run a launcher on a new disk, whose name is its access key. The directory above has the script."""
    disk.mkdir()
    env = {"AWS_ENDPOINT_URL": endpoint, "AWS_ACCESS_KEY_ID": disk.name, "AWS_SECRET_ACCESS_KEY": "bench"}
    env |= {"AWS_DEFAULT_REGION": "us-east-1", "AWS_EC2_METADATA_DISABLED": "true", "OUTLAST_TOKEN": "bench"}
    command = [python, "-m", "outlast.cli", "launch", "../train.py", "--groups=1", "--page=off", "--with-others"]
    command += [f"--checkpoint.store=s3://bucket/{disk.parent.name}", "--fault_tolerance.interface=lo"]
    with disk.with_suffix(".out").open("w") as log:
        launcher = psutil.Popen(command, cwd=disk, env=os.environ | env, stdout=log, stderr=log)
    try:
        yield launcher
    finally:
        with suppress(psutil.NoSuchProcess):
            launcher.kill()
        launcher.wait()


def await_commit(launcher: psutil.Popen, disk: Path) -> dict[str, float]:
    """Wait for a host's first commit, and return the Unix time of its first event of each kind."""
    deadline = time.monotonic() + TIMEOUT_S
    while launcher.poll() is None and time.monotonic() < deadline:
        events = [event for log in disk.glob("runs/*/events") for event in read_events(log.parent)]
        times = {event["kind"]: event["t"] for event in sorted(events, key=lambda event: -event["t"])}
        if "commit" in times:
            return times
        time.sleep(0.1)
    sys.exit(f"a host has committed no step:\n{disk.with_suffix('.out').read_text()}")


def measure(python: str, directory: Path, endpoint: str, requests: Counter[str]) -> dict[str, float | None]:
    """Return the figures of a host that joins another."""
    with run_host(python, directory / "first", endpoint) as first:
        await_commit(first, directory / "first")
        requests.clear()
        began = time.time()
        with run_host(python, directory / "new", endpoint) as new:
            times = await_commit(new, directory / "new")
            phases = {"found_s": "launch", "forked_s": "spawn", "started_s": "start", "joined_s": "commit"}
            figures = {name: times[kind] - began for name, kind in phases.items()}
            figures["cpu_s"] = sum(sum(each.cpu_times()[:4]) for each in (new, *new.children(recursive=True)))
            figures["requests"], began, left_s = requests["new"], time.time(), None
            new.terminate()
            with suppress(psutil.TimeoutExpired, subprocess.TimeoutExpired):
                new.wait(LEAVE_S)
                left_s = round(time.time() - began, 1)
    return {name: round(value, 1) for name, value in figures.items()} | {"left_s": left_s}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--programs", nargs="+", choices=PROGRAMS, default=[*PROGRAMS])
    parser.add_argument("--rtt-ms", type=float, default=50)
    parser.add_argument("--python", nargs="+", default=[sys.executable])
    args, requests = parser.parse_args(), Counter[str]()
    with serve_bucket(args.rtt_ms / 1000, requests) as endpoint:
        for program in args.programs:
            for python in args.python:
                with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
                    Path(directory, "train.py").write_text(PROGRAMS[program])
                    figures = measure(str(Path(python).absolute()), Path(directory), endpoint, requests)
                print(json.dumps({"python": python, "program": program, **figures}), flush=True)


if __name__ == "__main__":
    main()
