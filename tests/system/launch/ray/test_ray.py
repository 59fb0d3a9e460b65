"""`outlast launch --ray` without a cluster: its options, its variables and the KubeRay manifest."""

import importlib.util
import subprocess
import sys

import kubernetes_validate
import pytest
import yaml
from forked import outlast
from paths import ROOT
from pins import PINS

from outlast.errors import EXIT_REFUSED
from outlast.launch.ray.settings import portable_variables

pytestmark = pytest.mark.skipif(not importlib.util.find_spec("ray"), reason="Ray isn't installed")

MANIFEST = [*yaml.safe_load_all((ROOT / "deploy/kuberay.yaml").read_text())]


def test_variables_that_describe_the_drivers_host_stay_there(tmp_path):
    portable = {"HF_TOKEN": "/k3y", "WANDB_PROJECT": "mine", "AWS_ENDPOINT_URL": "https://s3.test/", "CLIP": "."}
    portable |= {"AWS_DEFAULT_REGION": "auto", "NCCL_DEBUG": "INFO", "ARRAY_SIZE": "", "DATA": "s3://tmp"}
    own = {"HF_HOME": str(tmp_path), "LD_LIBRARY_PATH": f"/missing:{tmp_path}", "https_proxy": "http://localhost"}
    names = "CUDA_VISIBLE_DEVICES GLOO_SOCKET_IFNAME SLURM_NTASKS RAY_ADDRESS POD_IP AWS_PROFILE AWS_SESSION_TOKEN"
    assert portable_variables(portable | own | dict.fromkeys(names.split(), "1")) == portable


def test_the_kuberay_manifest_has_valid_pods_that_only_the_cluster_reaches():
    policy, job = MANIFEST
    kubernetes_validate.validate(policy, "1.33", strict=True)
    cluster = job["spec"]["rayClusterSpec"]
    for group in (cluster["headGroupSpec"], *cluster["workerGroupSpecs"]):
        kubernetes_validate.validate({"apiVersion": "v1", "kind": "Pod", **group["template"]}, "1.33", strict=True)
        assert group["template"]["metadata"]["labels"] == policy["spec"]["podSelector"]["matchLabels"]
    assert cluster["rayVersion"] == PINS["ray"]


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--ray ray://head:10001", "use `ray job submit"),
        ("--ray auto --with-others", "--with-others with --ray"),
        ("--ray auto --ray-resources GPU", "expected NAME=AMOUNT"),
        ("--ray-resources GPU=1", "needs --ray ADDRESS"),
    ],
)
def test_mistakes_are_rejected_in_one_line(tmp_path, flags, message):
    (tmp_path / "train.py").touch()
    done = outlast("launch", "train.py", *flags.split(), cwd=tmp_path)
    (line,) = done.stderr.splitlines()
    assert done.returncode == EXIT_REFUSED and message in line


def test_without_ray_the_launcher_works_and_the_flag_names_the_extra(tmp_path):
    (tmp_path / "train.py").touch()
    main = "import sys; sys.modules['ray'] = None; from outlast.cli import main; sys.exit(main())"
    done = subprocess.run(
        [sys.executable, "-c", main, "launch", "train.py", "--ray=auto"], cwd=tmp_path, capture_output=True, text=True
    )
    (line,) = done.stderr.splitlines()
    assert done.returncode == EXIT_REFUSED and "the extra `ray`" in line
