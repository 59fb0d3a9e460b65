"""Run the commands in deploy/ as shipped. The tests supply only mounts, a network and environment variables."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import uuid
import venv
from collections.abc import Iterator, Sequence
from pathlib import Path
from platform import python_version
from typing import Any

import hosts
import psutil
import pytest
from metadata_server import AWS_NOTICE, MetadataServer
from remote_stores import bucket, server  # noqa: F401 (fixtures)
from runs import Process, Shell, end_all, eventually
from s3_hosts import S3Hosts

from outlast.core.events import read_events
from outlast.errors import EXIT_REFUSED, EXIT_STOPPED
from tests.system.launch.test_deploy import DOCKERFILE, POD, TASK, TRAIN, build_context, copy_clone

OVERSUBSCRIBED = {"OMP_WAIT_POLICY": "passive"}
"""Keeps idle threads from spinning when all simulated machines share a few cores."""


def commits(folder: Path) -> list[dict[str, Any]]:
    """Return the commit events of all run directories in a folder, or in those of its subfolders."""
    run_dirs = [events.parent for pattern in ("runs/*/events", "*/runs/*/events") for events in folder.glob(pattern)]
    return [e for run_dir in run_dirs for e in read_events(run_dir) if e["kind"] == "commit"]


def wait_for_commit(folder: Path, processes: Sequence[Process], after: int = 0) -> int:
    """Wait until all processes have contributed to a step later than `after`, and return that step."""

    def step() -> int | None:
        for process in processes:
            assert process.popen.poll() is None, process.output()
        return next((e["step"] for e in commits(folder) if e["step"] > after and len(e["by"]) == len(processes)), None)

    return eventually(step, f"a commit of {len(processes)} groups after step {after}")


BASES = ["with the dependencies", "empty"]


def create_environment(directory: Path, base: str) -> None:
    """Create a virtual environment. Unless it is empty, it sees this one's packages, which saves their installation."""
    venv.create(directory, with_pip=True)
    if base != "empty":
        (packages,) = directory.glob("lib/python*/site-packages")
        (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))


# --- Kubernetes ------------------------------------------------------------------------------------


class Cluster:
    """Two nodes that run the manifest's containers, each as PID 1 with its own root directory and host name."""

    def __init__(self, network: hosts.Cluster, folder: Path) -> None:
        self.network, self._folder, self._s3 = network, folder, S3Hosts(network, folder)
        self.volumes = folder / "volumes"

    def start(self, container: dict[str, Any], node: int, volume: Path, env: dict[str, str] | None = None) -> Shell:
        """Start a container. The host's file system stands in for the image."""
        root = self._folder / f"pod-{uuid.uuid4().hex[:8]}"
        root.mkdir()
        mounts = []
        for entry in Path("/").iterdir():
            if entry.is_symlink():
                (root / entry.name).symlink_to(entry.readlink())
            elif entry.is_dir() and entry.name != "proc":
                mounts.append(("--rbind", str(entry), str(entry)))
        mounts.append(("-tproc", "proc", "/proc"))
        volumes = {volume["name"]: volume for volume in POD["volumes"]}
        for mount in container["volumeMounts"]:
            is_memory = volumes[mount["name"]]["emptyDir"].get("medium") == "Memory"
            mounts.append((*(("-ttmpfs", "tmpfs") if is_memory else ("--bind", str(volume))), mount["mountPath"]))
        # The mounts exist only in the container's private mount namespace.
        steps = [["mount", "-o", "X-mount.mkdir", kind, source, f"{root}{target}"] for kind, source, target in mounts]
        command = ["env", "-C", container.get("workingDir", "/"), *container["command"], *container["args"]]
        steps += [["hostname", root.name], ["exec", "chroot", str(root), *command]]
        script = " && ".join(map(shlex.join, steps))
        line = f"unshare --mount --uts --pid --kill-child sh -c {shlex.quote(script)}"
        env = OVERSUBSCRIBED | (self._s3.env if "envFrom" in container else {}) | (env or {})
        return Shell(root.with_suffix(".out"), line, self._folder, env, self.network.names[node], anew=True)

    def start_pods(self, *nodes: int, env: dict[str, str] | None = None) -> list[Shell]:
        """Start one pod on each of the nodes at once, and return the training containers."""
        volumes = {node: self.volumes / uuid.uuid4().hex for node in nodes}
        for volume in volumes.values():
            volume.mkdir(parents=True)
        return [self.start(TRAIN, node, volume, env) for node, volume in volumes.items()]

    def evict(self, pods: Sequence[Shell]) -> int:
        """Send SIGTERM to PID 1 of each pod, check that no step is lost, and return the last step."""
        for pod in pods:
            psutil.Process(pod.pid).children()[0].terminate()
        for pod in pods:
            assert pod.end() == EXIT_STOPPED, pod.output()
        last = max(e["step"] for e in commits(self.volumes))
        files = self._s3.run(sys.executable, "-c", "import s3fs; print(s3fs.S3FileSystem().find('bucket/first'))")
        assert f"step-{last:08}/manifest.json" in files
        self._s3.run(sys.executable, "-m", "outlast.cli", "audit", "s3://bucket/first")
        return last


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with hosts.Cluster(3).made() as network:
        if subprocess.run(["unshare", "--mount", "--uts", "--pid", "--fork", "true"], capture_output=True).returncode:
            pytest.skip("mount, UTS and PID namespaces are not available")
        yield Cluster(network, tmp_path)


def test_pods_train_together(cluster: Cluster) -> None:
    pods = cluster.start_pods(0, 1)
    wait_for_commit(cluster.volumes, pods)
    for node, address in enumerate(cluster.network.hosts[:2]):  # as the manual states: never on all interfaces
        assert {place.rpartition(":")[0] for place in cluster.network.listeners(node)} == {address, "127.0.0.1"}
    cluster.evict(pods)


def test_job_survives_a_rejected_pod_and_resumes_after_eviction(cluster: Cluster) -> None:
    healthy = cluster.start_pods(0)
    wait_for_commit(cluster.volumes, healthy)
    (other_cpu,) = cluster.start_pods(1, env={"ATEN_CPU_CAPABILITY": "default"})
    assert other_cpu.end() == EXIT_REFUSED, other_cpu.output()
    wait_for_commit(cluster.volumes, healthy, after=max(e["step"] for e in commits(cluster.volumes)))
    last = cluster.evict(healthy)

    replacements = cluster.start_pods(0, 1)
    wait_for_commit(cluster.volumes, replacements, after=last)
    cluster.evict(replacements)
    assert [e["step"] for e in commits(cluster.volumes)].count(1) == 1


# --- SkyPilot --------------------------------------------------------------------------------------


def run_task(home: Path, workdir: Path, store: str) -> None:
    """Run the task's `run` script until it commits a step, announce a preemption, and check the bucket."""
    import fsspec

    metadata = MetadataServer()
    try:
        env = {"HOME": str(home), "STORE": store, "OUTLAST_TOKEN": "secret"} | OVERSUBSCRIBED
        env["PROVIDER"] = f"aws={metadata.url}"  # never the real service
        task = Shell(home / "run.out", f"bash -c {shlex.quote(TASK['run'])}", workdir, env, anew=True)
        wait_for_commit(workdir, [task])
        metadata.notice = AWS_NOTICE
        assert task.end() == EXIT_STOPPED and "(preemption notice)" in task.output(), task.output()
    finally:
        metadata.server_close()
        end_all()
    files = fsspec.filesystem("s3").find(store)
    assert any(re.search(rf"step-0*{commits(workdir)[-1]['step']}\b", file) for file in files), files


def test_task_trains_until_it_is_preempted(tmp_path: Path, bucket: str) -> None:  # noqa: F811
    """Use the current environment in place of the one that `setup` installs."""
    (tmp_path / "outlast-env").symlink_to(sys.prefix)
    run_task(tmp_path, tmp_path, f"{bucket}/{tmp_path.name}")


@pytest.mark.timeout(1800)
@pytest.mark.only_in_full
@pytest.mark.parametrize("base", BASES)
def test_task_installs_from_an_upload_without_symlinks(base: str, tmp_path: Path, bucket: str) -> None:  # noqa: F811
    workdir = copy_clone(tmp_path / "sky_workdir")
    for link in [path for path in workdir.rglob("*") if path.is_symlink()]:
        link.unlink()
    venv.create(tmp_path / "sky-user-env", with_pip=True)
    if base != "empty":
        create_environment(tmp_path / "outlast-env", base)
    env = os.environ | {
        "HOME": str(tmp_path),
        "PATH": f"{tmp_path}/sky-user-env/bin:{os.environ['PATH']}",
        "PYTHON_VERSION": python_version(),
        "TORCH_INDEX_URL": "",
    }
    for _ in range(2):  # SkyPilot repeats the setup when it reuses a machine
        subprocess.run(["bash", "-c", TASK["setup"]], cwd=workdir, env=env, check=True)
    subprocess.run([tmp_path / "outlast-env/bin/outlast", "docs", "operations"], check=True)
    run_task(tmp_path, workdir, f"{bucket}/{tmp_path.name}")
    shutil.rmtree(tmp_path / "outlast-env")  # pytest would keep these gigabytes


@pytest.mark.only_in_full
def test_task_matches_the_skypilot_schema(tmp_path: Path) -> None:
    """Install SkyPilot separately, because its pins conflict with ours."""
    venv.create(tmp_path / "env")
    python = tmp_path / "env/bin/python"
    uv = pytest.importorskip("uv").find_uv_bin()
    subprocess.run([uv, "pip", "install", "--quiet", "--python", python, "skypilot==0.14.1"], check=True)
    validate = f"""
import json, jsonschema
from sky.utils import schemas
task = json.loads({json.dumps(TASK)!r})
jsonschema.validate(task, schemas.get_task_schema())
jsonschema.validate(task["resources"], schemas.get_resources_schema())
"""
    env = os.environ | {"HOME": str(tmp_path), "SKYPILOT_DISABLE_USAGE_COLLECTION": "1"}
    result = subprocess.run([python, "-c", validate], env=env, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    shutil.rmtree(tmp_path / "env")


# --- Docker ----------------------------------------------------------------------------------------


@pytest.mark.timeout(1800)
@pytest.mark.only_in_full
@pytest.mark.parametrize("base", BASES)
def test_dockerfile_installs_from_its_build_context(base: str, tmp_path: Path) -> None:
    """Run the image's pip steps and its default command, with a new virtual environment as the base image."""
    context = build_context(copy_clone(tmp_path / "clone"))
    create_environment(tmp_path / "env", base)
    env = os.environ | {"PATH": f"{tmp_path}/env/bin:{os.defpath}", "TORCH_INDEX_URL": ""}
    for step in re.findall(r"^RUN (pip .*)", DOCKERFILE, re.MULTILINE):
        subprocess.run(["sh", "-c", step], cwd=context, env=env, check=True)
    shutil.rmtree(context)
    default_command = json.loads(DOCKERFILE.rpartition("\nCMD ")[2])
    for command in (default_command, ["pip", "check"], ["outlast", "config", "laptop"]):
        result = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True)
        assert result.returncode == 0, result.stdout + result.stderr
    shutil.rmtree(tmp_path / "env")
