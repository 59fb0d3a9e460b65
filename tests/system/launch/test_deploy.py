"""Run the commands in deploy/ as shipped. The tests supply only mounts, a network and environment variables."""

import configparser
import itertools
import os
import re
import shlex
import shutil
import signal
import subprocess
import tarfile
import threading
import time
import tomllib
from http.server import BaseHTTPRequestHandler, HTTPServer
from io import BytesIO
from pathlib import Path
from typing import Any

import kubernetes_validate
import psutil
import pytest
import yaml
from manual import code_block, command
from paths import ROOT
from runs import Shell, eventually

from outlast import __version__, errors
from outlast.errors import EXIT_FAILED, EXIT_HALTED, EXIT_OK, EXIT_REFUSED, EXIT_STOPPED, EXIT_UNSAVED
from outlast.trainer.config import Checkpoint

DOCKERFILE = (ROOT / "deploy/Dockerfile").read_text()
TASK = yaml.safe_load((ROOT / "deploy/skypilot.yaml").read_text())
UNIT_FILE = ROOT / "deploy/outlast.service"
CONTAINER_SCRIPT = ROOT / "deploy/container.sh"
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
SLEEP = '#!/bin/sh\ncase $1 in 0.*) exec /bin/sleep "$1" ;; *) echo "sleep $1" ;; esac\n'
"""Stands in for a long wait."""
FINAL_CODES = {EXIT_OK, EXIT_REFUSED, EXIT_HALTED}


def write_commands(directory: Path, **scripts: str) -> None:
    """Create executable files."""
    directory.mkdir(parents=True, exist_ok=True)
    for name, text in scripts.items():
        (directory / name).write_text(text)
        (directory / name).chmod(0o755)


def run_script(
    script: str, home: Path, shell: str = "bash", launcher: str = LAUNCHER, **variables: object
) -> subprocess.CompletedProcess[str]:
    """Run a scheduler's script with stand-ins for the launcher and for `scontrol`."""
    commands = home / "outlast-env/bin"
    write_commands(commands, outlast=launcher, scontrol='#!/bin/sh\necho "$@"\n', activate="", sleep=SLEEP)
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


@pytest.mark.parametrize(("code", "num_launches"), [(EXIT_UNSAVED, 10), (EXIT_FAILED, 1)])
def test_slurm_launches_again_if_something_is_unsaved(code: int, num_launches: int, tmp_path: Path) -> None:
    task = run_script(BATCH_SCRIPTS["deploy"], tmp_path, launcher=f"#!/bin/sh\necho launch; exit {code}\n")
    assert (task.returncode, task.stdout) == (code, "launch\n" * num_launches)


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


def task_variables(line: str, **exported: str) -> dict[str, str]:
    """Return the variables that a `sky jobs launch` gives the task, if the user has exported these."""
    words = shlex.split(line)
    variables = TASK["envs"] | TASK["secrets"]
    for flag, value in itertools.pairwise(words):
        if flag == "--env":
            name, _, text = value.partition("=")
            variables[name] = text
        elif flag == "--secret":
            variables[value] = exported[value]
    assert variables.keys() == TASK["envs"].keys() | TASK["secrets"].keys() and None not in variables.values()
    return variables


def test_task_declares_its_variables_and_one_type_of_spot_gpu() -> None:
    used = {*re.findall(r"\$\{?([A-Z_]+)", TASK["setup"] + TASK["run"])}
    assert used | {"OUTLAST_TOKEN"} == TASK["envs"].keys() | TASK["secrets"].keys()
    assert re.fullmatch(r"\w+:1", TASK["resources"]["accelerators"]) and TASK["resources"]["use_spot"]
    assert TASK["resources"]["infra"].startswith(TASK["envs"]["PROVIDER"])
    assert "ports" not in TASK["resources"] and "num_nodes" not in TASK


@pytest.mark.parametrize("has_alerts", [True, False])
def test_task_runs_the_command_that_the_spot_guide_shows(has_alerts: bool, tmp_path: Path) -> None:
    line, shown = command("spot", "sky jobs launch"), command("spot", "outlast launch")
    if not has_alerts:
        line = line.replace("--secret ALERT_URL", "")
        shown = shown.replace("--alerts.to '$ALERT_URL'", "")
    variables = task_variables(line, OUTLAST_TOKEN="secret", ALERT_URL="https://example.com/secret")
    task = run_script(TASK["run"], tmp_path, launcher='#!/bin/sh\nprintf "%s\\n" "$@"\n', **variables)
    assert ["outlast", *task.stdout.splitlines()] == shlex.split(shown)


def test_task_restarts_without_limit_only_after_a_clean_stop() -> None:
    """SkyPilot restarts the listed codes without counting them, and counts every other failure."""
    recovery = TASK["resources"]["job_recovery"]
    assert [code for code in EXIT_CODES if code in recovery["recover_on_exit_codes"]] == [EXIT_STOPPED]
    assert recovery["max_restarts_on_errors"] == 10


@pytest.mark.parametrize("sent", ["", "TERM"])
def test_task_passes_on_signals_and_every_exit_code_but_that_of_outlast_stop(sent: str, tmp_path: Path) -> None:
    for code in EXIT_CODES:
        task = run_script(TASK["run"], tmp_path, CODE=code, SIGNAL=sent)
        assert task.returncode == (code != EXIT_HALTED) * code
        assert ("sleep" in task.stdout) == (code == EXIT_UNSAVED and not sent)  # until the machine is gone


# --- KubeRay ---------------------------------------------------------------------------------------


def test_ray_job_is_not_retried_after_outlast_stop(tmp_path: Path) -> None:
    _, job = yaml.safe_load_all((ROOT / "deploy/kuberay.yaml").read_text())
    entrypoint = job["spec"]["entrypoint"]
    succeeded = {code for code in EXIT_CODES if not run_script(entrypoint, tmp_path, "sh", CODE=code).returncode}
    assert succeeded == {EXIT_OK, EXIT_HALTED}


# --- systemd ---------------------------------------------------------------------------------------


def read_unit() -> dict[str, str]:
    """Return the settings of the unit's service, by their names in lower case."""
    unit = configparser.ConfigParser()
    unit.read_string(UNIT_FILE.read_text().replace("\\\n", ""))
    return dict(unit["Service"])


def test_unit_is_restarted_unless_it_has_finished_or_is_rejected_or_stopped() -> None:
    service = read_unit()
    assert service["restart"] == "on-failure"
    final_codes = {EXIT_OK, int(service["successexitstatus"]), *map(int, service["restartpreventexitstatus"].split())}
    assert final_codes == FINAL_CODES | {EXIT_STOPPED}
    assert int(service["timeoutstopsec"]) > Checkpoint().stop_grace_s + 10


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="systemd isn't installed")
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    write_commands(tmp_path / ".venv/bin", outlast=LAUNCHER)
    unit = tmp_path / UNIT_FILE.name
    unit.write_text(UNIT_FILE.read_text().replace("/srv/training", str(tmp_path)))
    result = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True)
    assert result.returncode == 0 and unit.name not in result.stderr, result.stderr  # a bad setting is only a warning


# --- Vast.ai and RunPod ----------------------------------------------------------------------------

UNSHARE = "unshare --map-root-user --pid --kill-child --mount-proc"
"""Runs a command as the first process of a container."""
ENDED = "billed until you release it"


def require_containers() -> None:
    """Skip the test unless `UNSHARE` works."""
    if subprocess.run([*UNSHARE.split(), "true"], capture_output=True).returncode:
        pytest.skip("user, mount and PID namespaces are not available")


def terminate(container: Shell) -> int:
    """Send SIGTERM to a container's first process, and return its exit code."""
    psutil.Process(container.pid).children()[0].terminate()
    return container.end()


class Container:
    """Runs container.sh on one disk, with stand-ins for the launcher, the installation and the waits between attempts.

    The stand-ins take their exit codes from `CODE` and `PIP_CODE`. The launcher waits for SIGTERM if `WAITS` is set.
    """

    def __init__(self, directory: Path) -> None:
        require_containers()
        self.project = directory / "project"
        self._directory = directory
        write_commands(self.project, **{"container.sh": CONTAINER_SCRIPT.read_text()})
        (self.project / "outlast-1-py3-none-any.whl").touch()
        (self.project / "requirements.txt").touch()
        sleep = shutil.which("sleep")
        write_commands(
            directory / "environment/bin",
            pip='#!/bin/sh\necho "installing"\nexit ${PIP_CODE:-0}\n',
            outlast=f"""#!/bin/bash
trap 'exit $CODE' TERM
echo "launched with $* and port $VAST_TCP_PORT_70000"
while [[ -n $WAITS ]]; do {sleep} 0.01; done
exit $CODE
""",
        )
        write_commands(
            directory / "image",
            python3=f'#!/bin/sh\ncp -r {directory}/environment "$3"\n',
            sleep=f'#!/bin/sh\n[ "$1" != infinity ] || exec {sleep} infinity\n',
        )

    def start(self, line: str = "bash project/container.sh train.py", **variables: object) -> Shell:
        env = {"PATH": f"{self._directory}/image:{os.defpath}", "CODE": "0"}
        env |= {name: str(value) for name, value in variables.items()}
        out = self._directory / f"{time.monotonic_ns()}.out"
        return Shell(out, f"{UNSHARE} {line}", self._directory, env, anew=True)

    def run(self, line: str = "bash project/container.sh train.py", **variables: object) -> str:
        """Start the container, stop it once the script has no more to do, and return its output."""
        container = self.start(line, **variables)
        wait_for_text(container, ENDED)
        assert container.popen.poll() is None, "RunPod would restart the container"
        terminate(container)
        return container.output()


def wait_for_text(process: Shell, text: str) -> None:
    """Wait until a process prints a text."""
    eventually(lambda: process.popen.poll() is not None or text in process.output(), f"{text!r} is printed")
    assert text in process.output(), process.output()


@pytest.fixture
def container(tmp_path: Path) -> Container:
    return Container(tmp_path)


def test_container_repeats_a_failed_launch_a_few_times_and_then_stays_up(container: Container) -> None:
    for code in EXIT_CODES:
        output = container.run(CODE=code)
        assert output.count("launched with launch train.py") == (1 if code in FINAL_CODES | {EXIT_STOPPED} else 10)
        assert f"container.sh: ended with exit code {code};" in output


@pytest.mark.parametrize("code", [EXIT_STOPPED, EXIT_FAILED])
def test_container_passes_on_a_signal_and_exits_with_the_launcher(container: Container, code: int) -> None:
    started = container.start(CODE=code, WAITS=1)
    wait_for_text(started, "launched")
    assert terminate(started) == code
    assert started.output().count("launched") == 1


def test_container_installs_again_only_after_a_failure_or_a_change(container: Container) -> None:
    output = container.run(PIP_CODE=2)  # pip's code for an unexpected error doesn't mean that a launch was rejected
    assert (output.count("installing"), output.count("launched")) == (10, 0)
    assert "installing" in container.run()
    assert "installing" not in container.run()
    (container.project / "requirements.txt").write_text("trl")
    assert "installing" in container.run()


def test_container_names_a_missing_file_once(container: Container) -> None:
    (container.project / "requirements.txt").unlink()
    output = container.run()
    assert output.count("requirements.txt") == 1 and "exit code 2;" in output


def test_ssh_session_gets_the_variables_of_the_container(container: Container) -> None:
    session = "env -i PATH=$PATH CODE=0 bash project/container.sh train.py"
    started = container.start(f"bash -c {shlex.quote(f'{session} & wait')}", VAST_TCP_PORT_70000=41234, CODE=2)
    wait_for_text(started, ENDED)
    assert "and port 41234" in started.output() and "exit code 0;" in started.output()


def test_second_copy_is_rejected_until_the_first_has_ended(container: Container) -> None:
    first = container.start(WAITS=1)
    wait_for_text(first, "launched")
    second = container.start()
    assert second.end() == EXIT_REFUSED and "another copy is running" in second.output()
    terminate(first)
    wait_for_text(container.start(), ENDED)  # this one stays up, but has nothing more to do
    assert "launched" in container.run()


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
        build = ["docker", f"--host=tcp://127.0.0.1:{engine.server_port}", "build", "-f", "deploy/Dockerfile", "."]
        try:
            subprocess.run(build, cwd=clone, env=env, check=True, timeout=120)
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
