"""Run the commands in deploy/ as shipped. The tests supply only mounts, a network and environment variables."""

import contextlib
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
from cases import in_full
from manual import code_block, command
from metadata_server import AWS_NOTICE, MetadataServer
from nat import NatHosts
from paths import PROGRAMS_DIR, ROOT, SUPPORT
from remote_stores import bucket, server  # noqa: F401 (fixtures)
from runs import SCRIPT, Process, Shell, eventually, script_reference
from s3_hosts import S3Hosts

from outlast.core.events import read_events
from outlast.errors import EXIT_REFUSED, EXIT_STOPPED
from tests.system.launch.test_deploy import (
    CONTAINER_SCRIPT,
    DOCKERFILE,
    ENDED,
    POD,
    TASK,
    TRAIN,
    UNSHARE,
    build_context,
    copy_clone,
    read_unit,
    require_containers,
    task_variables,
    terminate,
    wait_for_text,
    write_commands,
)

OVERSUBSCRIBED = {"OMP_WAIT_POLICY": "passive"}
"""Keeps idle threads from spinning when all simulated machines share a few cores."""
LOOPBACK = "--fault_tolerance.interface=lo"
STEPS = 200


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
        (directory / "dependencies").mkdir()
        for entry in Path(sysconfig.get_path("purelib")).iterdir():
            if "outlast" not in entry.name:  # pip would skip a wheel whose version it finds
                (directory / "dependencies" / entry.name).symlink_to(entry)
        (packages / "dependencies.pth").write_text(str(directory / "dependencies"))


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a project that the spot guide's commands have prepared, with a small script in place of the guide's."""
    home = tmp_path_factory.mktemp("laptop")
    copy_clone(home / "outlast")
    (project := home / "project").mkdir()
    create_environment(home / "env", "empty")
    commands = code_block("spot", "pip wheel").replace("~/", f"{home}/")
    env = os.environ | {"PATH": f"{home}/env/bin:{os.defpath}"}
    subprocess.run(["bash", "-ec", commands], cwd=project, env=env, check=True)
    shutil.copy(SCRIPT, project / "train.py")
    return project


ENDLESS = "--steps=100000 --microbatches=2 --min-microbatch-ms=100"
"""The arguments with which that script outlasts a test."""


def installed_env() -> dict[str, str]:
    """Return the variables with which a process finds the script's helpers, but not the clone's outlast."""
    return {"PYTHONPATH": f"{PROGRAMS_DIR}:{SUPPORT}"} | OVERSUBSCRIBED


def last_step(folder: Path) -> int:
    """Return the last step that `commits` finds."""
    return max(e["step"] for e in commits(folder))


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
        words = ["env", "-C", container.get("workingDir", "/"), *container["command"], *container["args"]]
        steps += [["hostname", root.name], ["exec", "chroot", str(root), *words]]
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


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("base", [BASES[0], *in_full(BASES[1])])
def test_task_installs_the_project_and_trains_until_it_is_preempted(
    base: str,
    project: Path,
    tmp_path: Path,
    bucket: str,  # noqa: F811
) -> None:
    """tests/extended/docs/test_spot_guide.py takes the task's `run` through the rest of a run's life."""
    import fsspec

    workdir = Path(shutil.copytree(project, tmp_path / "sky_workdir"))
    venv.create(tmp_path / "sky-user-env", with_pip=True)
    if base != "empty":
        create_environment(tmp_path / "outlast-env", base)
    store = f"{bucket}/{tmp_path.name}"
    env = task_variables(command("spot", "sky jobs launch"), OUTLAST_TOKEN="secret", ALERT_URL="") | installed_env()
    env |= {"STORE": store, "ARGS": ENDLESS, "OPTIONS": LOOPBACK, "PYTHON_VERSION": python_version()}
    env |= {"HOME": str(tmp_path), "PATH": f"{tmp_path}/sky-user-env/bin:{sys.base_prefix}/bin:{os.defpath}"}
    env["UV_PYTHON_DOWNLOADS"] = "never"
    for _ in range(2):  # SkyPilot repeats the setup when it reuses a machine
        subprocess.run(["bash", "-c", TASK["setup"]], cwd=workdir, env=os.environ | env, check=True)

    with MetadataServer() as metadata:
        env["PROVIDER"] = f"aws={metadata.url}"  # never the real service
        task = Shell(tmp_path / "run.out", f"bash -c {shlex.quote(TASK['run'])}", workdir, env, anew=True)
        wait_for_commit(workdir, [task])
        metadata.notice = AWS_NOTICE
        assert task.end() == EXIT_STOPPED and "(preemption notice)" in task.output(), task.output()
    files = fsspec.filesystem("s3").find(store)
    assert any(f"step-{last_step(workdir):08}/manifest.json" in file for file in files), files
    shutil.rmtree(tmp_path / "outlast-env")  # pytest would keep these gigabytes


SKY = """
import json, sys
from sky.client.cli import command

def describe(dag, name, pool, num_jobs, **_):
    (task,) = dag.tasks
    (resources,) = task.resources
    secrets = {name: value.get_secret_value() for name, value in task.secrets.items()}
    found = {"jobs": num_jobs, "variables": task.envs | secrets, "mounts": task.file_mounts}
    print(json.dumps(found | {"gpus": resources.accelerators, "spot": resources.use_spot}))
    sys.exit()

command.managed_jobs.launch = describe
command.cli(sys.argv[1:])
"""
"""SkyPilot's command line, which prints the job that it has parsed instead of submitting it."""


@pytest.mark.only_in_full
def test_skypilot_parses_the_task_and_the_commands_that_launch_it(tmp_path: Path) -> None:
    """Install SkyPilot separately, because its pins conflict with ours. It runs without a network."""
    require_containers()
    venv.create(tmp_path / "env")
    python = tmp_path / "env/bin/python"
    uv = pytest.importorskip("uv").find_uv_bin()
    subprocess.run([uv, "pip", "install", "--quiet", "--python", python, "skypilot==0.14.1"], check=True)
    exported = {"OUTLAST_TOKEN": "secret", "ALERT_URL": "https://example.com/alerts"}
    env = exported | {"HOME": str(tmp_path), "PATH": os.defpath, "SKYPILOT_DISABLE_USAGE_COLLECTION": "1"}

    def parse(line: str, task: str) -> dict[str, Any]:
        (tmp_path / "skypilot.yaml").write_text(task)
        words = [*UNSHARE.split(), "--net", python, "-c", SKY, *shlex.split(line)[1:]]
        result = subprocess.run(words, cwd=tmp_path, env=env, capture_output=True, text=True)
        assert result.returncode == 0, result.stderr
        found = json.loads(result.stdout.splitlines()[-1])
        assert found["variables"] == task_variables(line, **exported)
        return found

    task = (ROOT / "deploy/skypilot.yaml").read_text()
    (header,) = re.findall(r"sky jobs launch .*", task)
    found = parse(header, task)
    assert (found["jobs"], found["gpus"], found["spot"]) == (4, {"L4": 1}, True)
    extension = command("spot", "sky jobs launch") + ' --env OPTIONS="--allow-change steps"'
    with_data = task.replace("# file_mounts:\n# ", "file_mounts:\n")
    assert parse(extension, with_data)["mounts"] == {"/data": "s3://bucket/data"}
    shutil.rmtree(tmp_path / "env")


# --- systemd ---------------------------------------------------------------------------------------


def test_machines_with_the_unit_train_together_and_resume_after_all_are_gone(tmp_path: Path, bucket: str) -> None:  # noqa: F811
    """Run the unit's command, and signal all its processes as systemd does."""
    line = read_unit()["execstart"].replace("/srv/training/.venv/bin/", "")
    line = line.replace("s3://bucket/mine", f"{bucket}/{tmp_path.name}")
    assert line.endswith("--preemption-notice aws")

    def boot(name: str, cloud: MetadataServer) -> Shell:
        (disk := tmp_path / name).mkdir()
        shutil.copy(SCRIPT, disk / "train.py")
        env = {"OUTLAST_TOKEN": "secret"} | OVERSUBSCRIBED
        return Shell(disk.with_suffix(".out"), f"{line}={cloud.url} {LOOPBACK} -- {ENDLESS}", disk, env)

    with MetadataServer() as preempting, MetadataServer() as quiet:
        first, second = boot("first", preempting), boot("second", quiet)
        wait_for_commit(tmp_path, [first, second])
        preempting.notice = AWS_NOTICE
        assert first.end() == EXIT_STOPPED, first.output()
        wait_for_commit(tmp_path, [second], after=last_step(tmp_path))

        launcher = psutil.Process(second.pid)
        for process in [launcher, *launcher.children(recursive=True)]:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.terminate()
        assert second.end() == EXIT_STOPPED, second.output()
        stopped_at = last_step(tmp_path)
        wait_for_commit(tmp_path / "third", [boot("third", quiet)])
        assert commits(tmp_path / "third")[0]["step"] == stopped_at + 1


# --- Vast.ai and RunPod ----------------------------------------------------------------------------


@pytest.mark.timeout(900)
def test_containers_behind_nat_train_together_and_resume_on_their_disks(project: Path, tmp_path: Path) -> None:
    """Host 0 has the variables of Vast.ai, and is started over ssh. Host 1 is started as on RunPod."""
    require_containers()
    text = CONTAINER_SCRIPT.read_text()
    (line,) = re.findall(r"^#   (bash /workspace/.*)", text, re.MULTILINE)
    (start_command,) = re.findall(r"`(bash -c .*)`", text)
    (grace,) = re.findall(r"--checkpoint.stop_grace_s=\d+", text)
    # This image's Python creates environments that have the dependencies, because no index can be reached.
    creation = "from tests.extended.launch.test_deploy import *; create_environment(Path(sys.argv[1]).absolute(), '')"
    python = f'#!/bin/sh\nPYTHONPATH={ROOT}:{ROOT}/src:$PYTHONPATH exec {sys.executable} -c "{creation}" "$3"\n'
    write_commands(tmp_path / "image", python3=python, **{"start.sh": "#!/bin/sh\nexec sleep infinity\n"})
    path = f"{tmp_path}/image:{os.defpath}"
    disks = tmp_path / "disks"
    for number in (0, 1):
        shutil.copytree(project, disks / str(number))
        shutil.copy(CONTAINER_SCRIPT, disks / str(number))

    with NatHosts(2).made() as nat:
        s3 = S3Hosts(nat, tmp_path)
        variables = [nat.rent(number) for number in (0, 1)]

        def start(number: int, microbatch_ms: int) -> Shell:
            arguments = f"--steps={STEPS} --microbatches=2 --min-microbatch-ms={microbatch_ms}"
            launch = line.replace("/workspace/mine", str(disks / str(number))) + " --allow-change min-microbatch-ms"
            if number == 0:
                first_process = f"bash -c 'env -i PATH={path} {launch} -- {arguments} & wait'"
            else:
                first_process = start_command.replace("/start.sh", "start.sh")
                first_process = first_process.replace("COMMAND", f"{launch} {grace} -- {arguments}")
            env = s3.env | variables[number] | installed_env() | {"OUTLAST_TOKEN": "long enough for a public address"}
            out = tmp_path / f"{number}-{uuid.uuid4().hex[:8]}.out"
            return Shell(out, f"env PATH={path} {UNSHARE} {first_process}", tmp_path, env, nat.names[number], anew=True)

        vast, runpod = start(0, 500), start(1, 500)
        wait_for_commit(disks, [vast, runpod])
        assert "from Vast.ai's variables" in vast.output() and "from RunPod's variables" in runpod.output()
        assert "Installing" in vast.output()
        vast.popen.kill()
        vast.end()
        wait_for_commit(disks, [runpod], after=last_step(disks))
        assert terminate(runpod) == EXIT_STOPPED, runpod.output()
        stopped_at = last_step(disks)

        again = [start(0, 0), start(1, 0)]
        for container in again:
            wait_for_text(container, ENDED)
            assert "exit code 0;" in container.output() and "Installing" not in container.output(), container.output()
        for number in (0, 1):
            assert [e["step"] for e in commits(disks / str(number))].count(stopped_at) <= 1
        assert "all checks passed" in s3.run(sys.executable, "-m", "outlast.cli", "audit", "s3://bucket/mine")
        s3.run(sys.executable, "-m", "outlast.cli", "download", "s3://bucket/mine", "result")
        assert {path.name for path in (tmp_path / "result").iterdir()} <= {"_logs"}, "the script saves no file"
        digests = [e for run in disks.glob("*/runs/*") for e in read_events(run) if e["kind"] == "digest"]
        expected = script_reference(1, training__steps=STEPS, script__microbatches=2).final_digest
        assert {e["sha256"] for e in digests if e["step"] == STEPS} == {expected}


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
    for words in (default_command, ["pip", "check"], ["outlast", "config", "laptop"]):
        result = subprocess.run(words, cwd=tmp_path, env=env, capture_output=True, text=True)
        assert result.returncode == 0, result.stdout + result.stderr
    shutil.rmtree(tmp_path / "env")
