"""Follows docs/guides/spot.md with a tiny model. The bucket and the cloud's metadata service are mocks on loopback."""

import json
import re
import shlex
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from manual import code_block, command, page_text
from metadata_server import AWS_NOTICE, MetadataServer
from remote_stores import bucket, server  # noqa: F401 (fixtures)
from runs import Shell, end_all, eventually, groups_of

from outlast.core.events import read_events
from tests.system.launch.test_deploy import TASK, task_variables, write_commands

STEPS, MICROBATCHES, TIMEOUT_S = 8, 16, 600.0
PACE = """import os, time
trainer.model.register_forward_hook(lambda *_: time.sleep(float(os.environ["PAUSE_S"])))
hangs = lambda: str(trainer.state.global_step) == os.environ["HANG_AFTER"]
trainer.model.register_forward_hook(lambda *_: time.sleep(1000 * hangs()))
trainer.train()"""
"""Slows a machine down or makes it hang, so that it is preempted or lost before the last step."""
PAUSES_S = {"first": "0.1", "stopped": "0.5"}
LOOPBACK = "--fault_tolerance.interface=lo"
ADAPTER = "out/adapter_model.safetensors"


class Reader:
    """Types the guide's commands on machines that each have only the script and the data."""

    def __init__(self, directory: Path, cloud: MetadataServer) -> None:
        self.directory, self.cloud, self.count = directory, cloud, 0
        self.script = code_block("spot", "SFTTrainer").replace("trainer.train()", PACE)
        self.alerts = directory / "alerts"
        write_commands(directory, webhook=f"#!/bin/sh\ncat >> {self.alerts}\n")
        write_commands(directory / "outlast-env/bin", activate=f"PATH={Path(sys.executable).parent}:$PATH")

    def start(self, machine: str, marker: str, prefix: str = "mine", flags: str = "", hang_after: int = -1) -> Shell:
        """Run the guide's first command that contains a marker."""
        line = self._localize(command("spot", marker), prefix).replace(" -- ", f" {LOOPBACK} {flags} -- ")
        line = line.replace("--preemption-notice aws", f"--preemption-notice aws={self.cloud.url}")
        assert line.count("--preemption-notice") == line.count(self.cloud.url), "only the stand-in may be asked"
        return self._run(machine, line, {"HANG_AFTER": str(hang_after)})

    def type(self, line: str) -> Shell:
        """Run a command from the guide's text on the laptop."""
        assert line.removesuffix(" --yes") in page_text("spot")
        return self._run("laptop", self._localize(line), {})

    def start_job(self, machine: str, options: str = "", flags: str = "") -> Shell:
        """Run what SkyPilot runs on a machine after the guide's `sky jobs launch`, with further options of that."""
        line = f"{self._localize(command('spot', 'sky jobs launch'))} {options}"
        env = task_variables(line, OUTLAST_TOKEN="secret", ALERT_URL=str(self.directory / "webhook"))
        env["OPTIONS"] += f" {LOOPBACK} {flags}"
        env["PROVIDER"] += f"={self.cloud.url}"
        env["HOME"] = str(self.directory)
        return self._run(machine, f"bash -c {shlex.quote(TASK['run'])}", env, anew=True)

    def _localize(self, line: str, prefix: str = "mine") -> str:
        line = line.replace("Qwen/Qwen2.5-7B", str(self.directory / "model"))
        return line.replace("bucket/mine", f"bucket/{self.directory.name}/{prefix}")  # the tests share a bucket

    def _run(self, machine: str, line: str, variables: dict[str, str], anew: bool = False) -> Shell:
        disk = self.directory / machine
        if not disk.exists():
            disk.mkdir()
            (disk / "train.py").write_text(self.script)
            rows = ({"prompt": f"{i} times two is", "completion": f" {2 * i}."} for i in range(MICROBATCHES * STEPS))
            (disk / "train.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        self.count += 1
        env = {"OUTLAST_TOKEN": "secret", "ALERT_URL": "true", "HANG_AFTER": "-1"}
        env |= {"HF_HUB_OFFLINE": "1", "HF_HOME": str(self.directory / "hf")}
        env["PAUSE_S"] = PAUSES_S.get(machine, "0")
        return Shell(self.directory / f"{self.count}-{machine}.out", line, disk, env | variables, anew=anew)

    def commits(self, machine: str) -> list[dict]:
        return self.events(machine, "commit")

    def checkpoints(self, machine: str, action: str) -> list[int]:
        return [event["step"] for event in self.events(machine, "checkpoint") if event["action"] == action]

    def events(self, machine: str, kind: str) -> list[dict]:
        runs = [events.parent for events in (self.directory / machine).glob("runs/*/events")]
        return [event for run in runs for event in read_events(run) if event["kind"] == kind]


def save_model(directory: Path, model_type: str, **settings: int) -> None:
    from hf_trainer import byte_level_tokenizer
    from transformers import AutoConfig, AutoModelForCausalLM

    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    tokens = {"vocab_size": 257, "bos_token_id": None, "eos_token_id": 256, "pad_token_id": 256}
    config = AutoConfig.for_model(model_type, **sizes, **tokens, **settings)
    AutoModelForCausalLM.from_config(config).save_pretrained(directory)
    byte_level_tokenizer().save_pretrained(directory)


@pytest.fixture
def reader(tmp_path: Path, bucket: str) -> Iterator[Reader]:  # noqa: F811
    with MetadataServer() as cloud:
        yield Reader(tmp_path, cloud)
        end_all()


def succeeds(shell: Shell) -> str:
    assert shell.end(TIMEOUT_S) == 0, shell.output()
    return shell.output()


def test_a_preempted_machine_and_then_a_pool_train_the_undisturbed_adapter(
    reader: Reader, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save_model(tmp_path / "model", "llama")
    succeeds(reader.start("undisturbed", "outlast launch", prefix="undisturbed"))

    first = reader.start_job("first")
    eventually(lambda: reader.commits("first")[1:] or first.popen.poll() is not None, "two steps end", TIMEOUT_S)
    reader.cloud.notice = AWS_NOTICE
    assert first.end(TIMEOUT_S) == 143, first.output()
    reader.cloud.notice = None
    stopped_at = reader.commits("first")[-1]["step"]

    status = reader.start("laptop", "outlast status")
    assert status.end(TIMEOUT_S) == 7, status.output()
    assert "preempted" in status.output() and f"{stopped_at}/{STEPS}" in status.output()

    flags = "--fault_tolerance.min_replica_size=2"
    for host in [reader.start_job(name, flags=flags) for name in ("second", "third")]:
        assert "warning:" not in succeeds(host)
    commits = reader.commits("second")
    assert commits[0]["step"] > stopped_at and any(len(groups_of(commit)) == 2 for commit in commits)
    assert '"finished"' in reader.alerts.read_text()

    assert "all checks passed" in succeeds(reader.start("laptop", "outlast audit"))
    succeeds(reader.start("laptop", "outlast download"))
    assert (tmp_path / "laptop/result" / ADAPTER).read_bytes() == (tmp_path / "undisturbed" / ADAPTER).read_bytes()
    monkeypatch.chdir(tmp_path / "laptop")
    exec(code_block("spot", "merge_and_unload"), {})
    assert {"model.safetensors", "tokenizer.json"} <= {file.name for file in (tmp_path / "laptop/merged").iterdir()}


def test_a_run_is_stopped_continued_extended_and_deleted(reader: Reader, tmp_path: Path) -> None:
    import fsspec

    save_model(tmp_path / "model", "llama")
    job = reader.start_job("stopped")
    eventually(lambda: reader.commits("stopped") or job.popen.poll() is not None, "a step ends", TIMEOUT_S)
    succeeds(reader.type("outlast stop s3://bucket/mine"))
    succeeds(job)  # so SkyPilot releases the machine
    stopped_at = reader.commits("stopped")[-1]["step"]
    assert stopped_at < STEPS
    succeeds(reader.start_job("late"))
    assert not reader.commits("late")

    succeeds(reader.type("outlast stop s3://bucket/mine --lift"))
    succeeds(reader.start_job("continued"))
    assert [commit["step"] for commit in reader.commits("continued")] == [*range(stopped_at + 1, STEPS + 1)]

    reader.script = reader.script.replace("num_train_epochs=1", "num_train_epochs=2")
    (option,) = re.findall(r"`(--env OPTIONS=.*?)`", page_text("spot"))
    succeeds(reader.start_job("extended", option))
    assert [commit["step"] for commit in reader.commits("extended")] == [*range(STEPS + 1, 2 * STEPS + 1)]
    succeeds(reader.start("laptop", "outlast download"))
    adapters = [(tmp_path / disk / ADAPTER).read_bytes() for disk in ("continued", "extended", "laptop/result")]
    assert adapters[0] != adapters[1] == adapters[2]

    succeeds(reader.type(command("spot", "outlast rm") + " --yes"))
    assert not fsspec.filesystem("s3").find(f"bucket/{tmp_path.name}/mine")


def test_a_mixture_of_experts_keeps_its_bits_over_two_lost_machines(reader: Reader, tmp_path: Path) -> None:
    save_model(
        tmp_path / "model",
        "qwen3_moe",
        num_key_value_heads=2,
        num_experts=4,
        num_experts_per_tok=2,
        moe_intermediate_size=16,
    )
    flags = "--checkpoint.interval=3"  # the whole run is shorter than the default of two minutes
    assert "aux_loss" in succeeds(reader.start("undisturbed", "outlast launch", prefix="undisturbed"))

    def lose(machine: str, stored_step: int) -> None:
        shell = reader.start(machine, "outlast launch", flags=flags, hang_after=stored_step + 1)
        eventually(
            lambda: stored_step in reader.checkpoints(machine, "store") or shell.popen.poll() is not None,
            "an upload ends",
            TIMEOUT_S,
        )
        shell.popen.kill()  # its other processes die with it
        assert shell.end() == -signal.SIGKILL and "warning:" not in shell.output(), shell.output()

    lose("lost-early", 3)
    lose("lost-late", 6)
    assert "warning:" not in succeeds(reader.start("last", "outlast launch", flags=flags))
    assert [reader.checkpoints(machine, "load") for machine in ("lost-late", "last")] == [[3], [6]]
    succeeds(reader.start("laptop", "outlast download"))
    assert (tmp_path / "laptop/result" / ADAPTER).read_bytes() == (tmp_path / "undisturbed" / ADAPTER).read_bytes()
