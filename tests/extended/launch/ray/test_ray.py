"""`outlast launch --ray` on a real Ray cluster, whose nodes have separate disks.

Ray gives a node only 30 s to start, which a busy machine can exceed.
"""

import hashlib
import importlib.util
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time

import pytest
import torch
import yaml
from cases import in_full
from forked import EXACT, Forked
from hosts import Cluster
from ray_cluster import DASHBOARD, RayCluster
from runs import TIMEOUT_S, eventually, reference, same_bits, settings
from s3_hosts import STORE, S3Hosts

from outlast.audit import audit
from outlast.core.events import read_events
from outlast.errors import EXIT_FAILED, EXIT_OK, EXIT_REFUSED, EXIT_STOPPED, EXIT_UNSAVED
from tests.system.launch.ray.test_ray import MANIFEST

pytestmark = [
    pytest.mark.skipif(not importlib.util.find_spec("ray"), reason="Ray isn't installed"),
    pytest.mark.timing,  # on a busy machine, a node may miss Ray's own time limits
]
HELPER = """
import os, sys, time

def pace():
    time.sleep(0.5 * os.path.exists(sys.argv[1]))
"""
LOOP = """
import subprocess, torch, outlast
from helper import os, pace, sys, time

if "OUTLAST_GROUP" in os.environ:
    subprocess.Popen(["sleep", "1000"])
torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW(model.parameters())
with outlast.run("alone", model, optimizer, steps=200, microbatches=2, checkpoint_every=5) as run:
    for step in run:
        for microbatch in step:
            pace()
            model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
if run.is_leader:
    print("saving the model")
    while os.path.exists(f"{sys.argv[1]}-to-save"):
        time.sleep(0.1)
    torch.save(model.state_dict(), "final.pt")
"""
TRANSFORMERS = """
import torch
from helper import pace
from transformers import Trainer, TrainingArguments

class Model(torch.nn.Linear):
    def forward(self, x, labels):
        pace()
        return {"loss": (super().forward(x) - labels).square().mean()}

torch.manual_seed(0)
model, data = Model(4, 1), [{"x": torch.randn(4), "labels": torch.randn(1)} for _ in range(48)]
args = TrainingArguments("out", max_steps=200, use_cpu=True, report_to="none", save_steps=20, logging_steps=1000,
    per_device_train_batch_size=4, gradient_accumulation_steps=2, disable_tqdm=True)
Trainer(model, args, train_dataset=data).train()
torch.save(model.state_dict(), "final.pt")
"""
LAUNCH = f"outlast launch train.py --groups 2 {' '.join(EXACT)}"


class Site:
    """A Ray cluster with its head node, a bucket beside it, and a project that only the head node has."""

    def __init__(self, network, directory):
        self.network, self.directory, self.s3 = network, directory, S3Hosts(network, directory)
        env = {name: value for name, value in self.s3.env.items() if name != "OUTLAST_TOKEN"}
        self.ray = RayCluster(network.names[:-1], network.hosts, directory, env | {"HF_HUB_OFFLINE": "1"})
        self.slow, self.outputs = directory / "slow", []
        self.slow.touch()

    def start(self, script=LOOP, nodes=(1, 2), head=("--include-dashboard=false",), **env):
        self.ray.start_head(*head, **env)
        self.project = self.ray.disk_of(0) / "project"
        self.project.mkdir()
        for name, text in (("train.py", script), ("helper.py", HELPER)):
            for directory in (self.project, self.directory):
                (directory / name).write_text(text)
        for host in nodes:
            self.ray.add_node(host)

    def run(self, line):
        self.outputs.append(self.directory / f"command-{len(self.outputs)}.out")
        self.process = self.ray.run(self.outputs[-1], shlex.split(line), self.ray.disk / "project")
        return self.process

    def launch(self, flags=f"--checkpoint.store {STORE}"):
        return self.run(f"{LAUNCH} --ray {self.ray.address} {flags} -- {self.slow}")

    def output(self):
        return self.outputs[-1].read_text()

    def end(self, code):
        assert self.process.wait(TIMEOUT_S) == code, self.output()
        return self.output()

    def run_dir(self):
        disk = self.ray.disk_of(0)
        in_job = disk.glob("ray/session_2*/runtime_resources/working_dir_files/*/runs/bucket*/events")
        found = [*self.project.glob("runs/*/events"), *in_job, *self.directory.glob("shared/events")]
        return found[0].parent if found else None

    def events(self, kind):
        return [e for e in read_events(run_dir) if e["kind"] == kind] if (run_dir := self.run_dir()) else []

    def wait_for(self, what, why):
        def check():
            assert self.process.poll() is None, self.output()
            time.sleep(0.2)
            return what()

        return eventually(check, f"{why}; see {self.directory}")

    def wait_for_commit(self, groups):
        since = time.time()
        found = lambda: [e for e in self.events("commit") if e["t"] > since and len(e["by"]) == groups]  # noqa: E731
        return self.wait_for(found, f"a commit of {groups} groups")[0]["step"]

    def wait_for_upload(self):
        found = lambda: [e["step"] for e in self.events("checkpoint") if e["action"] == "store"]  # noqa: E731
        return max(self.wait_for(found, "an upload"))

    def wait_until_nodes_are_clean(self):
        def leftovers():
            commands = [c for host in self.ray.nodes for c in self.ray.commands(host)]
            files = [file for host in self.ray.nodes for file in self.ray.disk_of(host).glob("outlast-ray-*")]
            return [*(c for c in commands if re.search(r"outlast\.launch|GroupActor|^sleep", c)), *files]

        eventually(lambda: not leftovers(), f"no process or directory is left, as {leftovers()} are", 30)

    def check_final_model(self, file=None, flags=()):
        """Compare the model that the script has saved, by default in the bucket, with a single process's."""
        if not file:
            file = self.directory / "downloaded.pt"
            self.s3.run(
                sys.executable, "-c", f"import s3fs; s3fs.S3FileSystem().get('{STORE}/outputs/final.pt', '{file}')"
            )
        launch = ["outlast.cli", "launch", "train.py", "--groups=1", "--run-dir=alone", "--page=off", *flags]
        args = ["-m", *(launch if flags else ["outlast.script", "train.py"]), "--", str(self.slow)]
        assert Forked(args, self.directory / "alone.out", None, os.environ, self.directory).wait(TIMEOUT_S) == 0
        found, expected = (torch.load(each) for each in (file, self.directory / "final.pt"))
        torch.testing.assert_close(found, expected, rtol=0, atol=0)


@pytest.fixture
def site(tmp_path):
    with Cluster(4).made() as network:
        site = Site(network, tmp_path)
        try:
            yield site
        finally:
            site.ray.close()


@pytest.mark.parametrize(
    "script", [pytest.param(LOOP, id="loop"), *in_full(pytest.param(TRANSFORMERS, id="transformers"))]
)
def test_a_run_is_bitwise_identical_after_a_node_is_killed_and_another_added(site, script):
    site.start(script, nodes=[1])
    site.launch()
    site.wait_for_commit(groups=1)
    site.ray.add_node(2)
    site.wait_for_commit(groups=2)
    fetch = "import urllib.request as r; print(r.urlopen('http://127.0.0.1:6070/view').read().decode())"
    assert site.ray.run(view := site.directory / "view", [sys.executable, "-c", fetch], site.directory).wait() == 0
    assert '"g1' in view.read_text()
    token = json.loads((site.run_dir() / "job.json").read_text())["token"]
    assert not [command for host in site.ray.nodes for command in site.ray.commands(host) if token in command]
    site.ray.kill_node(1)
    site.wait_for_commit(groups=1)
    site.ray.add_node(1)
    site.wait_for_commit(groups=2)
    site.slow.unlink()
    output = site.end(EXIT_OK)
    assert "its Ray actor is lost" in output and "healed from" in output and "groups 1/2" in output, output
    assert "Traceback" not in output
    site.wait_until_nodes_are_clean()
    logs = [*site.directory.glob("disk-*/ray/session_2*/logs/**/*"), *site.run_dir().glob("[le]*/*"), *site.outputs]
    assert len(logs) > 30 and not [file for file in logs if file.is_file() and token.encode() in file.read_bytes()]
    site.check_final_model()
    local = audit(read_events(site.run_dir()))
    stored = json.loads(site.s3.run(sys.executable, "-m", "outlast.cli", "audit", STORE, "--json"))
    assert local.finished and not local.broken and stored["final_digest"] == local.final_digest


def test_the_same_command_resumes_after_ctrl_c_a_lost_driver_and_the_loss_of_all_nodes(site):
    site.start()
    site.launch()
    site.wait_for_commit(groups=2)
    site.process.send_signal(signal.SIGINT)
    assert "to resume: the same command" in site.end(EXIT_STOPPED)
    site.wait_until_nodes_are_clean()
    stopped_at = site.events("commit")[-1]["step"]

    site.launch()
    site.wait_for_commit(groups=2)
    assert [e["step"] for e in site.events("start")[-2:]] == [stopped_at] * 2
    site.process.kill()
    site.wait_until_nodes_are_clean()
    (site.project / "runs").rename(site.project / ".lost")

    site.launch()
    assert site.wait_for_commit(groups=2) > stopped_at
    uploaded = site.wait_for_upload()
    for host in (1, 2):
        site.ray.kill_node(host)
    site.ray.add_node(1)
    assert site.wait_for_commit(groups=1) > uploaded
    site.slow.unlink()
    site.end(EXIT_OK)
    site.check_final_model()


def test_a_group_on_a_draining_node_checkpoints_and_moves(site):
    site.start(nodes=[1])
    site.launch(f"--checkpoint.store {STORE} --groups 1")
    site.wait_for_commit(groups=1)
    drain = f"""
import ray, ray.scripts.scripts
ray.init("{site.ray.address}")
(node,) = [node["NodeID"] for node in ray.nodes() if node["NodeManagerAddress"] == "{site.ray.hosts[1]}"]
ray.scripts.scripts.drain_node.callback("{site.ray.address}", node, "DRAIN_NODE_REASON_PREEMPTION", "a test", 600)
"""
    assert site.ray.run(out := site.directory / "drain", [sys.executable, "-c", drain], site.directory).wait() == 0, (
        out.read_text()
    )
    (death,) = site.wait_for(lambda: site.events("died"), "the group stops")
    stopped_at = site.events("commit")[-1]["step"]
    site.ray.add_node(2)
    site.wait_for_commit(groups=1)
    assert death["code"] == EXIT_STOPPED and site.events("start")[-1]["step"] == stopped_at
    site.slow.unlink()
    assert f"g0: starting on {site.ray.hosts[2]}" in site.end(EXIT_OK)
    assert [(i.kind, i.redone_units) for i in audit(read_events(site.run_dir())).incidents] == [("leave", 0)]
    site.check_final_model()


def test_work_that_is_lost_with_a_node_fails_the_launch(site):
    site.start(nodes=[1])
    site.launch(f"--checkpoint.store {STORE} --checkpoint.stop_grace_s 3")
    site.wait_for_upload()
    site.network.plug(site.s3.server, "down")
    site.wait_for_commit(groups=1)
    site.process.send_signal(signal.SIGINT)
    assert "are not stored" in site.end(EXIT_UNSAVED)
    site.network.plug(site.s3.server, "up")

    site.slow.rename(blocker := site.directory / "slow-to-save")
    site.launch()
    site.wait_for(lambda: "saving the model" in site.output(), "the run is finished")
    site.ray.kill_node(1)
    assert "to rerun that part: the same command" in site.end(EXIT_FAILED)
    blocker.unlink()
    site.ray.add_node(1)
    site.launch()
    site.end(EXIT_OK)
    site.check_final_model()


def test_mistakes_on_a_cluster_end_the_launch_with_their_exit_codes(site):
    site.start("raise KeyError('no such layer')")
    site.launch("")
    assert re.search(r"the Ray node 10\S+ doesn't share \S+/runs/train, .*--checkpoint.store", site.end(EXIT_REFUSED))
    site.launch("--checkpoint.store store")
    assert "/project/store, so its checkpoints would be lost" in site.end(EXIT_REFUSED)
    site.launch(f"--checkpoint.store {STORE} --ray-resources GPU=1.5")
    assert "--ray-resources" in site.end(EXIT_REFUSED) and "Traceback" not in site.output()
    site.launch(f"--checkpoint.store {STORE} --ray {site.ray.hosts[0]}:1")
    assert len(site.end(EXIT_FAILED).splitlines()) == 1
    site.launch()
    assert "all groups failed with the same error before the first step: KeyError" in site.end(EXIT_FAILED)
    site.wait_until_nodes_are_clean()


def test_ranks_get_the_drivers_variables_and_nothing_records_a_secret(site):
    endpoint, secret = site.ray.env.pop("AWS_ENDPOINT_URL"), os.urandom(16).hex()
    site.ray.env["OWN"] = "node"
    check = f"""
import hashlib, os
found = [os.environ.get(name) for name in ("WANDB_PROJECT", "OWN", "HF_HOME", "SLURM_JOB_ID")]
assert found == ["mine", "node", None, None], found
assert hashlib.sha256(os.environ["HF_TOKEN"].encode()).hexdigest() == "{hashlib.sha256(secret.encode()).hexdigest()}"
"""
    site.ray.env.pop("HF_HOME", None)
    site.start(check + LOOP, head=())
    variables = f"AWS_ENDPOINT_URL={endpoint} HF_TOKEN={secret} WANDB_API_KEY={secret} WANDB_PROJECT=mine OWN=driver"
    launch = f"{LAUNCH} --ray auto --checkpoint.store {STORE} -- {site.slow}"
    driver = site.run(f"env {variables} HF_HOME={site.ray.disk}/project SLURM_JOB_ID=1 {launch}")
    site.wait_for_commit(groups=2)
    assert not [command for host in site.ray.nodes for command in site.ray.commands(host) if secret in command]
    for resource in ("runtime-envs", "jobs", "actors", "tasks"):
        command = ["ray", "list", resource, "--detail", f"--address={DASHBOARD}"]
        assert site.ray.run(listed := site.directory / f"{resource}.out", command, site.directory).wait() == 0
        assert "working_dir" in listed.read_text()
    site.slow.unlink()
    assert driver.wait(TIMEOUT_S) == EXIT_OK, site.output()
    site.s3.run(sys.executable, "-c", f"import s3fs; s3fs.S3FileSystem().get('{STORE}', '{site.directory}/copy', True)")
    assert any(site.directory.glob("copy/events/*"))
    # These are the store, the console, Ray's listings, and each node's disk with Ray's and outlast's logs.
    found = subprocess.run(["grep", "-rlsFD", "skip", secret, site.directory], capture_output=True, text=True)
    assert not found.stdout


def test_the_built_in_trainer_survives_chaos_with_two_ranks_per_group_in_a_shared_directory(site):
    site.start(nodes=[])
    for host in (1, 2):
        site.ray.add_node(host, '--resources={"fast": 1}', "--num-cpus=2", "--num-gpus=2")
    flags = [f"--run-dir={site.directory}/shared", "--ray-resources=fast=1", "--chaos=kill g1.1 at step 5"]
    flags += ["--groups=2", "--ranks-per-group=2", "--fault_tolerance.min_replica_size=2", *settings()]
    site.run(f"outlast launch --ray auto {shlex.join(flags)}")
    assert "requests CPU=2,GPU=2,fast=1" in site.end(EXIT_OK) and "killed by SIGKILL on purpose" in site.output()
    same_bits(site.run_dir(), reference(2))


def test_a_submitted_job_is_stopped_and_resumed(site):
    site.start(head=())
    submit = f"ray job submit --address {DASHBOARD} --working-dir ."
    launch = f"{LAUNCH} --ray auto"
    site.run(f"{submit} -- {launch} -- {site.slow}")
    assert "would be kept in the job's temporary directory" in site.end(1)

    launch += f" --checkpoint.store {STORE} -- {site.slow}"
    env = json.dumps({"env_vars": {"RAY_JOB_STOP_WAIT_TIME_S": "40"}})
    job = site.run(f"{submit} --submission-id first --runtime-env-json '{env}' -- {launch}")
    site.wait_for_commit(groups=2)
    site.run(f"ray job stop --address {DASHBOARD} first")
    site.end(EXIT_OK)
    job.wait(TIMEOUT_S)
    (end,) = site.events("end")
    assert end["code"] == EXIT_STOPPED
    site.slow.unlink()
    site.run(f"{submit} -- {launch}")
    assert "[g0] " in site.end(EXIT_OK)
    site.check_final_model()


def test_the_job_of_the_kuberay_manifest_trains_without_a_working_directory(site):
    site.start(nodes=[], head=())
    site.ray.add_node(1, "--num-cpus=2")
    site.slow.unlink()
    job = MANIFEST[1]["spec"]
    command = job["entrypoint"].replace("/code", str(site.directory)).replace("s3://bucket/first", STORE)
    command = shlex.quote(command.replace(" ||", f" -- {site.slow} ||"))
    env = json.dumps(yaml.safe_load(job["runtimeEnvYAML"]))
    site.run(f"ray job submit --address {DASHBOARD} --runtime-env-json '{env}' -- sh -c {command}")
    site.end(EXIT_OK)
    site.check_final_model(flags=["--data-parallel=4"])


def test_the_autoscaler_provides_nodes_and_replaces_a_lost_one(site):
    head_id = "f" * 51 + "00000"  # the provider's
    worker = {"resources": {"CPU": 1, "object_store_memory": 80_000_000}, "node_config": {}, "max_workers": 3}
    provider = {  # as type fake_multinode, it needs a file that Ray's wheel lacks
        "type": "external",
        "module": "ray.autoscaler._private.fake_multi_node.node_provider.FakeMultiNodeProvider",
        "gcs_address": site.ray.address,
    }
    provider |= dict.fromkeys(("launch_multiple", "disable_node_updaters", "disable_launch_config_check"), True)
    types = {"ray.head.default": {"resources": {}, "node_config": {}}, "worker": worker}
    config = {"cluster_name": "local", "provider": provider, "available_node_types": types, "max_workers": 3}
    config |= {"head_node_type": "ray.head.default", "idle_timeout_minutes": 5, "upscaling_speed": 1.0}
    commands = "initialization", "setup", "head_setup", "worker_setup", "head_start_ray", "worker_start_ray"
    config |= {f"{name}_commands": [] for name in commands} | {"file_mounts": {}, "cluster_synced_files": []}
    (file := site.directory / "autoscaler.yaml").write_text(json.dumps(config))
    env = {"RAY_FAKE_CLUSTER": "1", "RAY_enable_autoscaler_v2": "1", "AUTOSCALER_UPDATE_INTERVAL_S": "1"}
    env |= dict.fromkeys(("RAY_CLOUD_INSTANCE_ID", "RAY_OVERRIDE_NODE_ID_FOR_TESTING"), head_id)
    site.start(nodes=[], head=("--include-dashboard=false", f"--autoscaling-config={file}"), **env)
    site.launch(f"--run-dir {site.directory}/shared")
    site.wait_for_commit(groups=2)
    next(p for p in site.ray.processes(0) if "GroupActor" in " ".join(p.cmdline())).parent().kill()  # its raylet
    site.wait_for_commit(groups=1)
    site.wait_for_commit(groups=2)
    site.slow.unlink()
    assert "its Ray actor is lost" in site.end(EXIT_OK)
    site.check_final_model(site.directory / "shared/outputs/final.pt")
