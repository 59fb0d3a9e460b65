"""`python option_probe.py CASE`: a custom loop that reports what the launcher's options change for a script.

In "facts" it writes what it sees to `facts.json`. In "chaos" it also waits in step 3 until the launcher has injected a
fault, and in "remote" it treats loopback as a network between hosts.
In "freeze", "hang" and "busy", group 1 stops taking part once the file `fault` exists.
"""

import gc
import json
import os
import sys
import time
from pathlib import Path

import psutil
import torch

import outlast
from outlast.config.context.launch_context import launch_context
from outlast.core.events import read_events
from outlast.core.network import connections
from outlast.core.replication.transport.streams import Stream

case, drawn = sys.argv[1], torch.rand(()).item()
if case == "remote":
    connections.is_local = lambda sock: False
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
torch.nn.init.zeros_(model.bias)
optimizer = torch.optim.SGD(model.parameters(), 0.01)


def fault(kind: str) -> None:
    if kind == case and launch_context.group == 1 and os.path.exists("fault"):  # noqa: PTH110
        Path("fault").unlink()
        Path("struck").touch()
        if kind == "freeze":  # with the watchdog, as when a host falls silent
            for process in (*psutil.Process().children(), psutil.Process()):
                process.suspend()
        time.sleep(3600)


def wait_for_chaos() -> None:
    while not any(event["kind"] == "chaos" for event in read_events(launch_context.run_dir)):
        time.sleep(0.05)


def write_facts(microbatches: int) -> None:
    listeners = {each.laddr.ip for each in psutil.Process().net_connections() if each.status == "LISTEN"}
    facts = {
        "bias": model.bias.item(),
        "drawn": drawn,
        "encrypted": sorted({each.is_encrypted for each in gc.get_objects() if type(each) is Stream}),
        "listeners": sorted(listeners),
        "microbatches": microbatches,
        "nccl_interfaces": os.environ.get("NCCL_SOCKET_IFNAME"),
        "ranks": int(os.environ["WORLD_SIZE"]),
        "threads": torch.get_num_threads(),
    }
    Path("facts.json").write_text(json.dumps(facts))


ends = case in ("facts", "chaos", "remote")
with outlast.run("unused", model, optimizer, steps=4 if ends else 100_000, microbatches=4, seed=0) as run:
    for step in run:
        if case == "chaos" and step == 3:
            wait_for_chaos()
        for _ in step:
            fault("hang")
            time.sleep(0.01)
            model(torch.randn(4)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        fault("freeze")
        fault("busy")
    if run.is_leader:
        write_facts(run.microbatches)
