"""A user's week with a run in a bucket, in which the laptop has nothing but outlast's commands and no torch."""

import json
import re
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import hosts
import pytest
from paths import PROGRAMS_DIR
from runs import Shell, eventually
from s3_hosts import MINIO, MOTO, SEAWEEDFS, STORE, S3Hosts

from outlast.errors import EXIT_FAILED, EXIT_HALTED, EXIT_REFUSED
from outlast.tools.runs.report import EXIT_RUN_FAILED, EXIT_UNFINISHED

SERVER = MINIO if shutil.which("minio") else SEAWEEDFS if shutil.which("weed") else MOTO
WITHOUT_TORCH = "import sys; from outlast.cli import main; code = main(); sys.exit('torch' in sys.modules or code)"


class Week:
    """Rented hosts, each with a new disk, and a laptop. They share only a bucket."""

    def __init__(self, cluster: hosts.Cluster, directory: Path) -> None:
        self.s3 = S3Hosts(cluster, directory, SERVER)
        self._cluster, self._directory = cluster, directory
        self._num_commands = 0

    def rent(self, name: str, **variables: object) -> Shell:
        """Launch the script on a new host."""
        disk = self._directory / name
        disk.mkdir()
        shutil.copy(PROGRAMS_DIR / "week_loop.py", disk / "train.py")
        line = f"outlast launch train.py --data-parallel 1 --page off --checkpoint.store {STORE}"
        env = self.s3.env | {key: str(value) for key, value in variables.items()}
        return Shell(self._directory / f"{name}.out", line, disk, env, self._cluster.names[0])

    def start(self, words: str) -> Shell:
        """Start an `outlast` command on the laptop."""
        self._num_commands += 1
        line = f'{sys.executable} -c "{WITHOUT_TORCH}" {words}'
        env = self.s3.env | {"OUTLAST_CACHE": str(self._directory / "cache"), "OUTLAST_TOKEN": ""}
        out = self._directory / f"laptop-{self._num_commands}.out"
        return Shell(out, line, self._directory, env, self._cluster.names[self.s3.server], anew=True)

    def outlast(self, words: str, code: int = 0) -> str:
        """Run an `outlast` command on the laptop, and return its output."""
        command = self.start(words)
        assert command.end() == code, command.output()
        return command.output()

    def status(self, code: int) -> dict[str, Any]:
        return json.loads(self.outlast(f"status {STORE} --json", code))

    def objects(self, statement: str = "") -> list[str]:
        """Return the names in the bucket, after a statement that may use `fs`."""
        program = f"import s3fs; fs = s3fs.S3FileSystem()\n{statement}\nprint(*fs.find('bucket'))"
        return self.s3.run(sys.executable, "-c", program).split()


@pytest.fixture
def week(tmp_path: Path) -> Iterator[Week]:
    with hosts.Cluster(2).made() as cluster:
        yield Week(cluster, tmp_path)


@pytest.mark.timeout(900)
def test_a_week_from_a_laptop(week: Week, tmp_path: Path) -> None:
    users_files = ["bucket/run-2/notes.txt", "bucket/run/checkpoints/notes.txt", "bucket/run/outputs/notes.txt"]
    week.objects(f"fs.pipe(dict.fromkeys({users_files}, b'mine'))")

    # The run starts, and crashes at each attempt at step 6.
    assert week.rent("monday", FAIL_AT=6).end() == EXIT_FAILED
    shutil.rmtree(tmp_path / "monday")
    (listed,) = json.loads(week.outlast("ls s3://bucket --json"))
    assert (listed["run"], listed["state"], listed["step"]) == (STORE, "failed", 5) and listed["bytes"] > 0
    status = week.status(EXIT_RUN_FAILED)
    assert "ValueError: a damaged sample" in status["cause"] and status["machine_hours"] > 0
    assert status["checkpoint_step"] + status["at_risk"]["steps"] == 5
    assert 'raise ValueError("a damaged sample")' in week.outlast(f"logs {STORE}")
    assert "isn't finished" in week.outlast(f"rm {STORE} --yes", EXIT_REFUSED)

    # The first correction changes the learning rate too.
    assert week.rent("tuesday", LR=0.5).end() == EXIT_REFUSED
    assert re.search(r"\blr\b", week.status(EXIT_RUN_FAILED)["cause"])

    # The second trains on, until it is stopped.
    host = week.rent("wednesday", SLOW_FROM=8)
    eventually(lambda: "trained step 8" in host.output(), "the run continues")
    follower = week.start(f"logs {STORE} --follow")
    eventually(lambda: "trained step 8" in follower.output(), "the log arrives while the run trains")
    assert week.status(EXIT_UNFINISHED)["hosts"]
    assert "is live" in week.outlast(f"rm {STORE} --all --yes", EXIT_REFUSED)
    week.outlast(f"stop {STORE}")
    assert host.end() == EXIT_HALTED, host.output()
    assert follower.end() == 0 and "stopped as asked (outlast stop)" in follower.output()
    status = week.status(EXIT_HALTED)
    assert 8 <= status["step"] == status["checkpoint_step"] < status["steps"] and not status["hosts"]
    replacement = week.rent("thursday")
    assert f"outlast stop {STORE} --lift" in replacement.refusal(EXIT_HALTED)

    # It continues to its end.
    week.outlast(f"stop {STORE} --lift")
    assert week.rent("friday").end() == 0
    assert week.status(0)["state"] == "finished"
    assert "all checks passed" in week.outlast(f"audit {STORE}")
    week.outlast(f"download {STORE} first")

    # Its checkpoints are freed, and then the rest.
    before = week.objects()
    assert "--yes" in week.outlast(f"rm {STORE}", EXIT_REFUSED) and week.objects() == before
    week.outlast(f"rm {STORE} --yes")
    assert len({name.rpartition("/")[0] for name in week.objects() if "/step-" in name}) == 1
    week.outlast(f"rm {STORE} --last --yes")
    assert not [name for name in week.objects() if "/step-" in name]
    week.outlast(f"download {STORE} second")
    assert (tmp_path / "first/model.pt").read_bytes() == (tmp_path / "second/model.pt").read_bytes()
    week.outlast(f"rm {STORE} --all --yes")
    assert week.objects() == users_files
    assert "no runs" in week.outlast("ls s3://bucket")
