"""Hosts with separate disks and an S3 server, in network namespaces without a route out."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

from hosts import Cluster
from runs import Shell, eventually

MOTO = f"{shlex.quote(sys.executable)} -m moto.server -H {{host}} -p 9000"
SEAWEEDFS = (
    "weed server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -s3 -s3.ip.bind={host} -s3.port=9000"
)
MINIO = (
    "MINIO_ROOT_USER=dummy-user MINIO_ROOT_PASSWORD=dummy-secret MINIO_BROWSER=off MINIO_UPDATE=off "
    "minio server --quiet --config-dir config --address {host}:9000 data"
)
STORE = "s3://bucket/run"


class S3Hosts:
    """Runs an S3 server on the last host of a cluster. `S3_SERVER` replaces its command, as in `MOTO`."""

    def __init__(self, cluster: Cluster, directory: Path, server: str = MOTO) -> None:
        self.cluster, self.directory, self.server = cluster, directory, len(cluster.hosts) - 1
        host = cluster.hosts[self.server]
        self.env = {
            "AWS_ENDPOINT_URL": f"http://{host}:9000",
            "AWS_ACCESS_KEY_ID": "dummy-user",
            "AWS_SECRET_ACCESS_KEY": "dummy-secret",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
            "NO_PROXY": host,
            "no_proxy": host,
            "OUTLAST_TOKEN": "secret",
        }
        command = os.environ.get("S3_SERVER", server).format(host=host)
        Shell(directory / "s3.out", command, directory, self.env, cluster.names[self.server], anew=True)
        eventually(lambda: ":9000" in str(cluster.listeners(self.server)), "the S3 server listens")
        self.run(sys.executable, "-c", "import s3fs; s3fs.S3FileSystem().mkdir('bucket')")

    def run(self, *command: str) -> str:
        """Run a command beside the server, and return its output. It must succeed."""
        words = ["ip", "netns", "exec", self.cluster.names[self.server], *command]
        # An audit caches a store's events by its URL, which is the same in every test.
        env = os.environ | self.env | {"OUTLAST_CACHE": str(self.directory / "cache")}
        done = subprocess.run(words, env=env, cwd=self.directory, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout
