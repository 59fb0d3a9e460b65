"""Run the commands in deploy/ as shipped. The tests supply only mounts, a network and environment variables."""

import configparser
import os
import re
import shutil
import signal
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
from manual import code_block
from paths import ROOT

from outlast import __version__, errors
from outlast.errors import EXIT_HALTED, EXIT_OK, EXIT_REFUSED, EXIT_STOPPED
from outlast.trainer.config import Checkpoint

DOCKERFILE = (ROOT / "deploy/Dockerfile").read_text()
TASK = yaml.safe_load((ROOT / "deploy/skypilot.yaml").read_text())
POLICY, JOB = yaml.safe_load_all((ROOT / "deploy/kubernetes.yaml").read_text())
POD = JOB["spec"]["template"]["spec"]
(TRAIN,) = POD["containers"]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
EXIT_CODES = [code for name, code in vars(errors).items() if name.startswith("EXIT_")] + [128 + signal.SIGKILL]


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


# --- Slurm -----------------------------------------------------------------------------------------

BATCH_SCRIPTS = {"deploy": (ROOT / "deploy/slurm.sh").read_text(), "manual": code_block("operations", "#SBATCH")}
LAUNCHER = """#!/bin/bash
[[ -z $SIGNAL ]] && exit $CODE
trap 'exit $CODE' TERM
until [[ $(< /proc/$PPID/stat) == *") S "* ]]; do sleep 0.01; done  # the batch script has set its traps, and waits
kill -$SIGNAL $PPID
for _ in {1..6000}; do sleep 0.01; done
"""
"""Stands in for the launcher, and sends Slurm's signal to the batch script."""
FINAL_CODES = {EXIT_OK, EXIT_REFUSED, EXIT_HALTED}


def run_script(script: str, home: Path, shell: str = "bash", **variables: object) -> subprocess.CompletedProcess[str]:
    """Run a scheduler's script with stand-ins for the launcher and for `scontrol`."""
    commands = home / "outlast-env/bin"
    commands.mkdir(parents=True, exist_ok=True)
    for name, text in {"outlast": LAUNCHER, "scontrol": '#!/bin/sh\necho "$@"\n'}.items():
        (commands / name).write_text(text)
        (commands / name).chmod(0o755)
    env = {"PATH": f"{commands}:{os.defpath}", "HOME": str(home)} | {key: str(each) for key, each in variables.items()}
    return subprocess.run([shell, "-c", script], env=env, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize("sent", ["", "USR1", "TERM"])
@pytest.mark.parametrize("script", BATCH_SCRIPTS)
def test_slurm_requeues_an_unfinished_task_at_its_time_limit(script: str, sent: str, tmp_path: Path) -> None:
    env = {"SLURM_ARRAY_JOB_ID": 6, "SLURM_ARRAY_TASK_ID": 1, "SIGNAL": sent}
    requeued = set[int]()
    for code in EXIT_CODES:
        task = run_script(BATCH_SCRIPTS[script], tmp_path, CODE=code, **env)
        assert task.returncode == code, task.stderr
        if task.stdout == "requeue 6_1\n":
            requeued.add(code)
    stopped_by_peers = {EXIT_STOPPED} if script == "deploy" else set()  # only a group that spans hosts can be
    assert requeued == {"": stopped_by_peers, "USR1": {*EXIT_CODES} - FINAL_CODES, "TERM": set()}[sent]


def test_slurm_requeues_a_job_that_is_no_array(tmp_path: Path) -> None:
    task = run_script(BATCH_SCRIPTS["deploy"], tmp_path, CODE=EXIT_STOPPED, SIGNAL="USR1", SLURM_JOB_ID=7)
    assert task.stdout == "requeue 7\n"


# --- Kubernetes ------------------------------------------------------------------------------------


@pytest.mark.parametrize("resource", [POLICY, JOB], ids=lambda resource: resource["kind"])
def test_manifest_matches_the_kubernetes_schema(resource: dict[str, Any]) -> None:
    kubernetes_validate.validate(resource, "1.33", strict=True)


def failure_action(code: int, conditions: set[str]) -> str:
    """Return the action for a failed pod. The first rule that matches applies, and without one the failure counts."""
    for rule in JOB["spec"]["podFailurePolicy"]["rules"]:
        if codes := rule.get("onExitCodes"):
            matches = (code in codes["values"]) == (codes["operator"] == "In")
        else:
            matches = any(condition["type"] in conditions for condition in rule["onPodConditions"])
        if matches:
            return rule["action"]
    return "Count"


def test_pod_is_replaced_a_few_times_unless_it_is_rejected_or_stopped() -> None:
    for code in {*EXIT_CODES} - {EXIT_OK}:
        assert failure_action(code, {"DisruptionTarget"}) == "Ignore"
        expected = {EXIT_REFUSED: "FailIndex", EXIT_HALTED: "FailIndex", EXIT_STOPPED: "Ignore"}
        assert failure_action(code, set()) == expected.get(code, "Count")
    assert JOB["spec"]["backoffLimitPerIndex"] == 10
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


def test_task_restarts_without_limit_only_after_a_clean_stop() -> None:
    """SkyPilot restarts the listed codes without counting them, and counts every other failure."""
    recovery = TASK["resources"]["job_recovery"]
    assert [code for code in EXIT_CODES if code in recovery["recover_on_exit_codes"]] == [EXIT_STOPPED]
    assert recovery["max_restarts_on_errors"] == 10


@pytest.mark.parametrize("sent", ["", "TERM"])
def test_task_passes_on_signals_and_every_exit_code_but_that_of_outlast_stop(sent: str, tmp_path: Path) -> None:
    for code in EXIT_CODES:
        assert run_script(TASK["run"], tmp_path, CODE=code, SIGNAL=sent).returncode == (code != EXIT_HALTED) * code


# --- KubeRay ---------------------------------------------------------------------------------------


def test_ray_job_is_not_retried_after_outlast_stop(tmp_path: Path) -> None:
    _, job = yaml.safe_load_all((ROOT / "deploy/kuberay.yaml").read_text())
    entrypoint = job["spec"]["entrypoint"]
    succeeded = {code for code in EXIT_CODES if not run_script(entrypoint, tmp_path, "sh", CODE=code).returncode}
    assert succeeded == {EXIT_OK, EXIT_HALTED}


# --- systemd ---------------------------------------------------------------------------------------


def test_unit_sets_the_batch_and_has_time_to_checkpoint() -> None:
    unit = configparser.ConfigParser()
    unit.read_string(code_block("operations", "[Service]"))
    service = unit["Service"]
    assert "--data-parallel" in service["ExecStart"].split()
    assert int(service["TimeoutStopSec"]) > Checkpoint().stop_grace_s + 10
    assert int(service["SuccessExitStatus"]) == EXIT_STOPPED
    assert {EXIT_REFUSED, EXIT_HALTED} <= {*map(int, service["RestartPreventExitStatus"].split())}


# --- Docker ----------------------------------------------------------------------------------------


def filtered_context(clone: Path) -> Path:
    """Return a directory with what `.dockerignore` admits. The last rule that matches a path or a parent decides."""
    rules = [line for line in (clone / ".dockerignore").read_text().splitlines() if line and not line.startswith("#")]
    context = clone.parent / "context"
    for file in (path for path in clone.rglob("*") if path.is_symlink() or path.is_file()):
        name, is_sent = str(file.relative_to(clone)), True
        for rule in rules:
            pattern = re.escape(rule.lstrip("!")).replace(r"\*\*/", "(.+/)?").replace(r"\*", "[^/]*")
            if re.fullmatch(f"{pattern}(/.+)?", name):
                is_sent = rule.startswith("!")
        if is_sent:
            (context / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, context / name, follow_symlinks=False)
    return context


def build_context(clone: Path) -> Path:
    """Return a directory with what the Docker client sends for a build, as received by a stand-in for the engine."""
    if not shutil.which("docker"):
        return filtered_context(clone)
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
    launched = re.findall(r"outlast\.(examples\.[\w.]+)", "".join(map(Path.read_text, (ROOT / "deploy").iterdir())))
    assert launched and all((context / "src/outlast" / f"{name.replace('.', '/')}.py").exists() for name in launched)
