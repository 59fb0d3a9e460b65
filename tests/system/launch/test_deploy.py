"""Run the commands in deploy/ as shipped. The tests supply only mounts, a network and environment variables."""

import os
import re
import shutil
import subprocess
import tarfile
import threading
import tomllib
from http.server import BaseHTTPRequestHandler, HTTPServer
from io import BytesIO
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml
from paths import ROOT

from outlast import __version__
from outlast.errors import EXIT_REFUSED, EXIT_STOPPED, EXIT_UNSAVED
from outlast.trainer.config import Checkpoint

DOCKERFILE = (ROOT / "deploy/Dockerfile").read_text()
TASK = yaml.safe_load((ROOT / "deploy/skypilot.yaml").read_text())
POLICY, JOB = yaml.safe_load_all((ROOT / "deploy/kubernetes.yaml").read_text())
POD = JOB["spec"]["template"]["spec"]
(TRAIN,) = POD["containers"]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())


def copy_clone(target: Path) -> Path:
    """Copy the files that git doesn't ignore, preserving symbolic links."""
    listed = subprocess.run(["git", "ls-files", "-coz", "--exclude-standard"], cwd=ROOT, capture_output=True, text=True)
    if listed.returncode:
        pytest.skip("not a git clone")
    for name in listed.stdout.split("\0")[:-1]:
        if os.path.lexists(ROOT / name):
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, target / name, follow_symlinks=False)
    return target


# --- Kubernetes ------------------------------------------------------------------------------------


@pytest.mark.parametrize("resource", [POLICY, JOB], ids=lambda resource: resource["kind"])
def test_manifest_matches_the_kubernetes_schema(resource: dict[str, Any]) -> None:
    kubernetes_validate.validate(resource, "1.33", strict=True)


def test_rejected_pod_fails_only_its_own_index() -> None:
    ignore, fail = JOB["spec"]["podFailurePolicy"]["rules"]
    assert (ignore["action"], fail["action"]) == ("Ignore", "FailIndex")
    assert fail["onExitCodes"] == {"operator": "In", "values": [EXIT_REFUSED, EXIT_UNSAVED]}  # in any container
    assert "backoffLimitPerIndex" in JOB["spec"]  # required by FailIndex
    assert not {"backoffLimit", "maxFailedIndexes"} & JOB["spec"].keys()  # either would fail the whole job


def test_pods_share_one_node_type_and_have_time_to_checkpoint() -> None:
    assert "node.kubernetes.io/instance-type" in POD["nodeSelector"]
    assert POD["terminationGracePeriodSeconds"] > Checkpoint().stop_grace_s + 10


def test_network_policy_admits_only_the_pods_of_the_job() -> None:
    pods = {"matchLabels": JOB["spec"]["template"]["metadata"]["labels"]}
    assert POLICY["spec"] == {
        "podSelector": pods,
        "policyTypes": ["Ingress"],
        "ingress": [{"from": [{"podSelector": pods}]}],
    }


def test_pods_use_the_image_that_the_dockerfile_builds() -> None:
    image = f"outlast:{__version__}-cuda"
    assert f"docker build -t {image} " in DOCKERFILE
    assert (TRAIN["image"], TRAIN["imagePullPolicy"]) == (image, "IfNotPresent")


def test_pods_request_a_gpu_and_find_the_driver_where_gke_mounts_it() -> None:
    assert TRAIN["resources"]["limits"] == {"nvidia.com/gpu": 1}
    assert re.search(r"^ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64\s", DOCKERFILE, re.MULTILINE)


# --- SkyPilot --------------------------------------------------------------------------------------


def test_task_declares_its_variables_and_one_instance_type() -> None:
    assert {*re.findall(r"\$\{?([A-Z_]+)", TASK["setup"] + TASK["run"])} == TASK["envs"].keys()
    assert "instance_type" in TASK["resources"]
    assert TASK["resources"]["infra"].startswith(TASK["envs"]["PROVIDER"])
    assert TASK["resources"]["job_recovery"]["recover_on_exit_codes"] == [EXIT_STOPPED]


# --- Docker ----------------------------------------------------------------------------------------


def build_context(clone: Path) -> Path:
    """Return a directory with what the Docker client sends for a build, as received by a stand-in for the engine."""
    if not shutil.which("docker"):
        pytest.skip("the Docker client is not installed")
    archive = BytesIO()

    class Engine(BaseHTTPRequestHandler):
        def do_HEAD(self) -> None:
            self.send_response(200)
            self.end_headers()

        def do_POST(self) -> None:
            while size := int(self.rfile.readline(), 16):  # chunked transfer encoding
                archive.write(self.rfile.read(size + 2)[:-2])
            self.rfile.readline()
            self.do_HEAD()

    with HTTPServer(("127.0.0.1", 0), Engine) as engine:
        threading.Thread(target=engine.serve_forever, args=[0.01], daemon=True).start()
        env = {"PATH": os.environ["PATH"], "DOCKER_BUILDKIT": "0", "DOCKER_CONFIG": str(clone.parent / "docker")}
        command = ["docker", f"--host=tcp://127.0.0.1:{engine.server_port}", "build", "-f", "deploy/Dockerfile", "."]
        try:
            subprocess.run(command, cwd=clone, env=env, check=True, timeout=120)
        finally:
            engine.shutdown()
    with tarfile.open(fileobj=BytesIO(archive.getvalue())) as tar:
        tar.extractall(clone.parent / "context", filter="data")
    return clone.parent / "context"


def test_build_context_has_the_package_and_no_private_files(tmp_path: Path) -> None:
    clone = copy_clone(tmp_path / "clone")
    package = clone / "src/outlast"
    patterns = ["**/*.py", *PROJECT["tool"]["setuptools"]["package-data"]["outlast"]]
    sources = [file.resolve() for pattern in patterns for file in package.glob(pattern)]
    needed = {str(file.relative_to(clone)) for file in [*sources, *filter(Path.is_symlink, package.iterdir())]}
    needed |= {"pyproject.toml", "constraints.txt", "README.md", "LICENSE"}
    private = {".venv/pyvenv.cfg", ".git/config", ".env", "corpus/tokens.bin", "runs/first/job.json"}
    private |= {"any-name/machines/token", "examples/own_loop/runs/first/job.json"}
    for name in private:
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        (clone / name).write_text("private")
    context = build_context(clone)
    assert [name for name in needed if not (context / name).exists()] == []
    assert [name for name in private if (context / name).exists()] == []
