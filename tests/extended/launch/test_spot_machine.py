"""One spot machine after another trains an unmodified TRL script, and each is lost with its disk, without notice.

The store is SeaweedFS if `weed` is on the PATH, else moto.
"""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from hosts import Cluster
from runs import Shell, eventually
from s3_hosts import MOTO, SEAWEEDFS, STORE, S3Hosts
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from outlast.core.events import read_events

MODEL, STEPS, TIMEOUT_S = "distilbert/distilgpt2", 12, 300.0
SCRIPT = f"""
import os, sys, time
from datasets import Dataset
from peft import LoraConfig
from transformers import TrainerCallback, set_seed
from trl import SFTConfig, SFTTrainer

def reach(point):
    print("reached", point)
    time.sleep(1000 * (os.environ["HANG_AT"] == point))

class Pace(TrainerCallback):
    def on_substep_end(self, args, state, control, **kwargs):
        reach(f"step {{state.global_step + 1}}.")

set_seed(0)
data = Dataset.from_dict({{"text": [f"{{i}} times two is {{2 * i}}." for i in range(64)]}})
args = SFTConfig(
    "out", max_steps={STEPS}, per_device_train_batch_size=2, gradient_accumulation_steps=2, learning_rate=1e-3,
    logging_steps=1, report_to="tensorboard", use_cpu=True, bf16=False, disable_tqdm=True,
)
adapter = LoraConfig(r=8, lora_dropout=0.1, fan_in_fan_out=True, task_type="CAUSAL_LM")
trainer = SFTTrainer(sys.argv[1], args, train_dataset=data, peft_config=adapter, callbacks=[Pace()])
trainer.train()
trainer.save_state()
reach("the end")
trainer.save_model()
"""


class Host:
    """Runs the user's command in the cluster's first namespace, on an empty disk."""

    def __init__(self, s3: S3Hosts, disk: Path, model: str, flags: str, hang_at: str = "") -> None:
        disk.mkdir()
        (disk / "train.py").write_text(SCRIPT)
        env = s3.env | {"HANG_AT": hang_at, "HF_HUB_OFFLINE": "1"}
        line = f"outlast launch train.py --data-parallel 1 {flags} -- {model}"
        self.disk, self.process = disk, Shell(disk.with_suffix(".out"), line, disk, env, s3.cluster.names[0])

    def newest(self, action: str) -> int:
        """Return the step of this host's last `checkpoint` event with an action."""
        events = (event for run in self.disk.glob("runs/*/events") for event in read_events(run.parent))
        return max((e["step"] for e in events if e["kind"] == "checkpoint" and e["action"] == action), default=0)

    def wait_for(self, text: str) -> None:
        eventually(lambda: text in self.process.output() or self.process.popen.poll() is not None, text, TIMEOUT_S)
        assert text in self.process.output(), self.process.output()

    def lose(self) -> None:
        self.process.popen.kill()  # its other processes die with it
        self.process.end()
        shutil.rmtree(self.disk.rename(self.disk.with_suffix(".lost")), ignore_errors=True)


def test_the_adapter_and_its_log_outlive_three_lost_hosts(tmp_path: Path) -> None:
    hub = pytest.importorskip("huggingface_hub")
    try:
        model = hub.snapshot_download(MODEL, allow_patterns=["model.safetensors", "[cgtv]*.json", "merges.txt"])
    except OSError as e:
        pytest.skip(f"{MODEL} can't be downloaded: {e}")
    with Cluster(2).made() as cluster:
        s3 = S3Hosts(cluster, tmp_path, SEAWEEDFS if shutil.which("weed") else MOTO)
        flags, tc = f"--checkpoint.store {STORE} --checkpoint.interval_s 0.1", ["tc", "-n", cluster.names[0]]
        undisturbed = Host(s3, tmp_path / "undisturbed", model, "")

        def sent_bytes() -> int:
            return json.loads(subprocess.check_output([*tc, "-s", "-j", "qdisc", "show", "dev", "eth1"]))[0]["bytes"]

        subprocess.run(
            [*tc, *["qdisc", "add", "dev", "eth1", "root", "tbf", "rate", "500kbit", "burst", "16kb", "latency", "1s"]],
            check=True,
        )
        host = Host(s3, tmp_path / "in-an-upload", model, flags, "step 5.")
        eventually(lambda: host.newest("save") and sent_bytes() > 400_000, "an upload is under way", TIMEOUT_S)
        assert not host.newest("store")
        host.lose()
        subprocess.run([*tc, "qdisc", "del", "dev", "eth1", "root"], check=True)

        host = Host(s3, tmp_path / "in-a-long-step", model, flags, "step 8.")
        host.wait_for("reached step 8.")
        stored = eventually(lambda: (step := host.newest("store")) == host.newest("save") and step, "an upload ends")
        host.lose()

        host = Host(s3, tmp_path / "after-training", model, flags, "the end")
        host.wait_for("reached the end")
        assert host.newest("load") >= stored
        host.lose()

        host = Host(s3, tmp_path / "last", model, flags)
        for each in (host, undisturbed):
            assert each.process.end(TIMEOUT_S) == 0 and "warning:" not in each.process.output(), each.process.output()
        assert host.newest("load") == STEPS
        shutil.rmtree(host.disk)
        s3.run(sys.executable, "-m", "outlast.cli", "download", STORE, "result")

    result, expected = tmp_path / "result/out", undisturbed.disk / "out"
    for name in ("adapter_model.safetensors", "tokenizer.json", f"checkpoint-{STEPS}/adapter_model.safetensors"):
        assert (result / name).read_bytes() == (expected / name).read_bytes()
    assert not [*result.glob("checkpoint-*/optimizer.pt")]
    assert losses(result) == losses(expected) and [step for step, _ in losses(result)] == [*range(1, STEPS + 1)]


def losses(output_dir: Path) -> list[tuple[int, float]]:
    """Return the distinct points of the loss curve that TensorBoard shows for the only run in a directory."""
    (run,) = output_dir.glob("runs/*")
    return sorted({(point.step, point.value) for point in EventAccumulator(str(run)).Reload().Scalars("train/loss")})
