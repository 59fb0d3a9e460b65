"""Runs the commands of the manual's pages on operating a run, with a small script as `train.py`.

Only addresses, the bucket, the shared directory and the script's arguments are replaced, by local ones. Most commands
run in a fork that has imported torch. With `--full`, each starts a new interpreter.
"""

import json
import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from cases import by_check, in_full
from manual import page_text
from runs import TIMEOUT_S, Shell, end_all, eventually, groups_of

from outlast.core.events import read_events
from outlast.core.run_dir import checkpoint_files
from outlast.launch.helpers.lighthouse import free_port
from outlast.utils.host.sockets import wait_for_listener

SCRIPT = """
import sys
import time

import torch

import outlast

model = torch.nn.Module()
model.layers = torch.nn.ModuleList([torch.nn.Linear(8, 8), torch.nn.Linear(8, 1)])
optimizer = torch.optim.AdamW(model.parameters())
with outlast.run("unused", model, optimizer, steps=int(sys.argv[1]) if sys.argv[1:] else 60) as run:
    for step in run:
        for _ in step:
            time.sleep(0.005)
            model.layers[1](model.layers[0](torch.randn(4, 8))).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
"""
ENDLESS = 1_000_000


class Reader:
    """Types the manual's commands in a directory that holds `train.py`."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.port, self.count = directory, free_port(), 0
        self.env = {"OUTLAST_TOKEN": "secret"}
        self.starts_interpreters = by_check(False, full=True)
        (directory / "train.py").write_text(SCRIPT)

    def start(self, page: str, containing: str, flags: str = "", steps: int | None = None) -> Shell:
        """Start the page's first command that contains the text."""
        text = page_text(page).replace("\\\n", "")
        commands = re.findall(r"^(?:    |\$ )?((?:outlast|openssl) (?!launch:)[^#\n]*)", text, re.MULTILINE)
        command = re.sub(r" -- \w*ARGS", "", next(each for each in commands if containing in each))
        command = re.sub(r"\d+(\.\d+){3}", "127.0.0.1", command).replace(":29510", f":{self.port}")
        command = re.sub("s3://bucket|/shared", str(self.directory), command)
        self.count += 1
        line = f"{command} {flags}" + (f" -- {steps}" if steps else "")
        anew = self.starts_interpreters or command.startswith("outlast lighthouse")  # which doesn't import torch
        return Shell(self.directory / f"{self.count}.out", line, self.directory, self.env, anew=anew)

    def run(self, page: str, containing: str, flags: str = "", steps: int | None = None) -> str:
        """Run a command, which must succeed, and return its output."""
        shell = self.start(page, containing, flags, steps)
        assert shell.end() == 0, shell.output()
        return shell.output()

    def wait_for_groups(self, run: str, groups: set[int]) -> None:
        """Wait until exactly these groups have computed a run's latest commit."""

        def latest() -> list[set[int]]:
            events = read_events(self.directory / run) if (self.directory / run / "events").exists() else []
            return [groups_of(e) for e in events if e["kind"] == "commit"][-1:]

        eventually(lambda: latest() == [groups], f"groups {groups} train")


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    yield Reader(tmp_path)
    end_all()


def test_launch_resize_stop_and_resume(reader: Reader) -> None:
    launch = reader.start("launch", "train.py --run-dir", "--data-parallel 10 --groups 3", ENDLESS)
    reader.wait_for_groups("runs/mine", {0, 1, 2})
    for command, groups in [("--groups 2", {0, 1, 2, 3, 4}), ("leave", {0, 1, 3, 4})]:
        reader.run("launch", command)
        reader.wait_for_groups("runs/mine", groups)
    reader.run("launch", "join runs/mine g2")
    reader.wait_for_groups("runs/mine", {0, 1, 2, 3, 4})
    os.kill(launch.popen.pid, signal.SIGTERM)
    assert launch.end() == 143, launch.output()
    stopped_at = checkpoint_files.newest_step(reader.directory / "runs/mine")
    assert stopped_at
    resumed = reader.start("launch", "launch --run-dir")
    eventually(lambda: f"step {stopped_at}" in resumed.output(), "the run resumes")


def test_checkpoints_replay_and_plot(reader: Reader) -> None:
    run = reader.directory / "runs/mine"
    reader.run("operations", "--checkpoint.interval", "--groups=1", steps=510)
    assert checkpoint_files.checkpoint_steps(run) == [510, 500]
    reader.run("launch", "--allow-change", steps=520)
    reader.run("launch", "load_step", "--allow-change steps")
    assert checkpoint_files.newest_step(run) == 520 and (run / "rolled-back").exists()
    assert "outlast launch" in reader.run("operations", "branch")
    assert "computed by" in reader.run("watching", "--step 236")
    assert "verified" in reader.run("watching", "--verify")
    reader.run("watching", "plot")
    assert (reader.directory / "loss.svg").exists()


def test_alerts_reach_both_destinations(reader: Reader) -> None:
    for name in ("page-me.sh", "chat.sh"):
        (reader.directory / name).write_text(f"#!/bin/sh\ncat > {reader.directory / name}.json\n")
        (reader.directory / name).chmod(0o755)
    reader.env["SLACK_WEBHOOK"] = "./chat.sh"
    reader.run("watching", "--alerts.to")
    assert [json.loads(file.read_text())["cause"] for file in reader.directory.glob("*.sh.json")] == ["finished"] * 2


def test_audit_lists_the_injected_fault(reader: Reader) -> None:
    reader.run("watching", "--chaos", steps=300)
    assert "kill g1" in reader.run("watching", "outlast audit")


@pytest.mark.parametrize(
    ("page", "containing"),
    [
        ("operations", "--chaos"),
        *in_full(
            ("launch", "--checkpoint.store"),
            ("gpus", "--training.deterministic"),
            ("semi-sync", "codec=int4"),
            ("semi-sync", "num_fragments"),
            ("rounds", "sparseloco"),
        ),
    ],
)
def test_launch_on_one_host(reader: Reader, page: str, containing: str) -> None:
    reader.starts_interpreters = True
    reader.run(page, containing)


@pytest.mark.parametrize(
    ("page", "containing"),
    [("machines", "--checkpoint.store"), *in_full(("machines", "--run-dir /shared"), ("semi-sync", "--with-others"))],
)
def test_hosts_find_each_other(reader: Reader, page: str, containing: str) -> None:
    flags = "--fault_tolerance.interface=lo --fault_tolerance.min_replica_size=2"
    hosts = [reader.start(page, containing, flags) for _ in range(2)]
    assert [host.end() for host in hosts] == [0, 0], [host.output() for host in hosts]


@pytest.mark.parametrize(("page", "has_bucket"), [("operations", False), *in_full(("semi-sync", True))])
def test_two_sites_train_with_a_lighthouse(reader: Reader, page: str, has_bucket: bool) -> None:
    if has_bucket:
        reader.run(page, "openssl")
        reader.env["OUTLAST_LIGHTHOUSE_CA"] = "lighthouse.pem"
    reader.start(page, "--tls-cert" if has_bucket else "lighthouse --bind", "--http=none --min-replicas=2")
    assert not wait_for_listener(("127.0.0.1", reader.port), TIMEOUT_S, 0.1)
    first = reader.start(page, "--bucket" if has_bucket else "--lighthouse", "--run-dir=first")
    if has_bucket:
        eventually((reader.directory / "mine/settings").exists, "the first site shares its settings")
    joining = "--data-parallel 4 -- ARGS" if has_bucket else "--lighthouse"
    second = reader.start(page, joining, "--run-dir=second")
    assert (first.end(), second.end()) == (0, 0), first.output() + second.output()
