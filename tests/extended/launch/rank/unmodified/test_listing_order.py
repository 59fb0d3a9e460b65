"""The orders of directory listings, on several hosts at once and in a script that keeps changing a directory."""

import os
import secrets
from pathlib import Path

from forked import TORCH, outlast
from runs import Shell, eventually

from outlast.launch.rank.unmodified.listing_record import MAX_RECENT_BYTES, MAX_SHARED, MAX_VERSIONS
from tests.system.launch.rank.unmodified.test_listing_order import OWN_LOOP, RUN, host, hosts_data, said  # noqa: F401

MANY_DIRECTORIES = f"""
many = [os.listdir(f"{{DATA}}/../many-{{Path(DATA).name}}/{{n}}") for n in range({MAX_SHARED} + 5)]
print("MANY", json.dumps(many) + "\\n", end="", flush=True)
"""


def test_hosts_that_start_at_once_agree(tmp_path: Path, hosts_data: list[Path]) -> None:  # noqa: F811
    for data, names in zip(hosts_data, ("bca", "acb"), strict=True):
        for number in range(MAX_SHARED + 5):
            (directory := data.with_name(f"many-{data.name}") / str(number)).mkdir(parents=True)
            for name in names:
                (directory / f"{name}{number}").touch()
    program = RUN.replace("with outlast.run", f"{MANY_DIRECTORIES}with outlast.run")
    command = (
        f"OUTLAST_TOKEN={secrets.token_hex(16)} outlast launch train.py --page off --data-parallel 2 --groups 1 "
        f"--with-others --checkpoint.store {tmp_path}/store --fault_tolerance.host 127.0.0.1 "
        "--fault_tolerance.min_replica_size 2"
    )
    hosts = [
        Shell(tmp_path / f"{data.name}.log", command, host(tmp_path / data.name, program), {"DATA": str(data)})
        for data in hosts_data
    ]
    assert [each.end() for each in hosts] == [0, 0], [each.output() for each in hosts]
    for word in ("LISTED", "MANY"):
        assert said(hosts[0].output(), word) == said(hosts[1].output(), word) != []
    assert len(os.listdir(tmp_path / "store/startup/listings")) == MAX_SHARED


def test_several_groups_and_ranks_have_the_plain_order(tmp_path: Path, hosts_data: list[Path]) -> None:  # noqa: F811
    data = str(hosts_data[0])
    _, plain = TORCH.run(host(tmp_path / "plain", "begin()"), ["train.py"], DATA=data)
    flags = ["--page", "off", "--groups", "2", "--ranks-per-group", "2", "--run-dir", "run"]
    result = outlast("launch", "train.py", *flags, cwd=host(tmp_path / "a", RUN), DATA=data)
    assert result.returncode == 0, result.stdout + result.stderr
    logs = "".join(log.read_text() for log in (tmp_path / "a/run/logs").glob("g*.log"))
    assert said(logs, "LISTED") == said(plain, "LISTED") * 4


def test_a_waiting_host_takes_over_with_the_first_hosts_orders(tmp_path: Path, hosts_data: list[Path]) -> None:  # noqa: F811
    first, second = map(str, hosts_data)
    _, plain = TORCH.run(host(tmp_path / "plain", OWN_LOOP), ["train.py"], DATA=first)
    command = f"outlast launch train.py --page off --data-parallel 1 --checkpoint.store {tmp_path}/store"
    holder = Shell(tmp_path / "a.log", command, host(tmp_path / "a", OWN_LOOP), {"DATA": first, "PAUSE_AT": "0"})
    eventually(lambda: "PAUSED" in holder.output(), "the end of the first epoch")
    waiter = Shell(tmp_path / "b.log", command, host(tmp_path / "b", OWN_LOOP), {"DATA": second, "PAUSE_AT": "0"})
    eventually(lambda: "this host waits" in waiter.output(), "the second host to wait")
    (tmp_path / "b/continue").touch()
    os.kill(holder.pid, 15)
    eventually(lambda: "SIGTERM" in holder.output(), "the stop")
    (tmp_path / "a/continue").touch()
    assert (holder.end(), waiter.end()) == (143, 0), holder.output() + waiter.output()
    assert said(waiter.output(), "LISTED")[-1] == said(plain, "LISTED")[0]
    assert said(waiter.output(), "WEIGHTS") == said(plain, "WEIGHTS")


def test_a_changing_directory_keeps_the_record_small(tmp_path: Path, hosts_data: list[Path]) -> None:  # noqa: F811
    writing = """        os.makedirs("out", exist_ok=True)
        for number in range(400):
            Path(f"out/{epoch}-{number}").touch()
            assert os.listdir("out") == posix.listdir("out")
"""
    program = "import posix" + OWN_LOOP.replace("        reached(epoch)\n", writing)
    flags = ["--page", "off", "--data-parallel", "1", "--run-dir", "run"]
    result = outlast("launch", "train.py", *flags, cwd=host(tmp_path / "a", program), DATA=str(hosts_data[0]))
    assert result.returncode == 0, result.stdout + result.stderr
    record = tmp_path / "a/run/listings"
    assert len((record / "lasting.jsonl").read_text().split("\n\n")) == 6 + MAX_VERSIONS
    assert sum(file.stat().st_size for file in record.iterdir()) < 2.1 * MAX_RECENT_BYTES
