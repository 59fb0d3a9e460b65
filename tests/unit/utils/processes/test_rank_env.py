"""Reading a process's rank from the environment, and its usable cores from cgroups."""

import os
from pathlib import Path

import pytest

from outlast.errors import ConfigError
from outlast.utils.host.cpu_cores import usable_cores
from outlast.utils.processes.rank_env import RankEnv

RANKS = {"RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_RUN_ID"}


@pytest.fixture(autouse=True)
def clean_env(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove torchrun's variables from the environment."""
    for name in RANKS & os.environ.keys():
        monkeypatch.delenv(name)


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ("", RankEnv()),
        ("RANK= WORLD_SIZE=", RankEnv()),
        ("LOCAL_WORLD_SIZE=8", RankEnv(local_size=1)),  # left over
        ("RANK=1 WORLD_SIZE=4 LOCAL_RANK=1 LOCAL_WORLD_SIZE=2 MASTER_ADDR=a MASTER_PORT=9", RankEnv(1, 4, 1, 2)),
        ("RANK=x", "RANK='x': expected numbers"),
        ("RANK=3", "RANK='3': expected numbers with 0 <= RANK < WORLD_SIZE"),
        ("LOCAL_WORLD_SIZE=two", "LOCAL_WORLD_SIZE='two': expected numbers"),
        ("WORLD_SIZE=2", "MASTER_ADDR='', MASTER_PORT='': expected the rendezvous host and port"),
        ("WORLD_SIZE=2 MASTER_ADDR=a MASTER_PORT=99999", "MASTER_PORT='99999': expected the rendezvous host and port"),
        ("WORLD_SIZE=2 MASTER_ADDR=a MASTER_PORT=tcp://10.0.0.1:80", "expected the rendezvous host and port"),
    ],
)
def test_rank_variables_are_parsed_or_rejected(
    monkeypatch: pytest.MonkeyPatch, variables: str, expected: RankEnv | str
) -> None:
    for name, _, value in (v.partition("=") for v in variables.split()):
        monkeypatch.setenv(name, value)
    if isinstance(expected, RankEnv):
        assert RankEnv.from_env() == expected
        return
    with pytest.raises(ConfigError) as e:
        RankEnv.from_env()
    assert expected in str(e.value) and "To train in a single process, unset RANK WORLD_SIZE" in str(e.value)


V2 = "30 24 0:26 {top} /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw\n"
V1 = "33 32 0:30 {top} /sys/fs/cgroup/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct\n"


@pytest.mark.parametrize(
    ("mount", "top", "group", "limits", "cores"),
    [
        (V2, "/", "0::/", {"cpu.max": "200000 100000"}, 2),  # a container sees its own cgroup as the root
        (V2, "/", "0::/", {"cpu.max": "max 100000"}, 8),
        (V2, "/", "0::/", {"cpu.max": "50000 100000"}, 1),
        (V2, "/", "0::/", {"cpu.max": "250000 100000"}, 3),
        (V2, "/", "0::/pod/one", {"pod/cpu.max": "300000 100000", "pod/one/cpu.max": "max 100000"}, 3),
        (V2, "/pod/one", "0::/pod/one", {"cpu.max": "400000 100000"}, 4),
        (V1, "/", "4:cpu,cpuacct:/a\n0::/", {"a/cpu.cfs_quota_us": "150000", "a/cpu.cfs_period_us": "50000"}, 3),
        (V1, "/a", "4:cpu,cpuacct:/a", {"cpu.cfs_quota_us": "-1", "cpu.cfs_period_us": "100000"}, 8),
        ("", "", "", {}, 8),
    ],
)
def test_usable_cores_respects_cgroup_quotas(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    mount: str,
    top: str,
    group: str,
    limits: dict[str, str],
    cores: int,
) -> None:
    monkeypatch.setattr("os.sched_getaffinity", lambda _: set(range(8)))
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/mountinfo").write_text(mount.format(top=top))
    (tmp_path / "proc/self/cgroup").write_text(group)
    for name, text in limits.items():
        file = tmp_path / mount.split()[4].lstrip("/") / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text + "\n")
    assert usable_cores(tmp_path) == cores
