"""Further ways in which an unchanged script meets several hosts."""

import os
import shutil
import signal
from pathlib import Path

import pytest

from tests.system.launch.multinode.test_unchanged_script import Nodes, files_in, plain_files, with_store

__all__ = ["with_store"]


def train_until_step_10(nodes: Nodes) -> None:
    """Start the hosts a and b, and wait until their script pauses two steps after a checkpoint."""
    nodes.pause_after(10)
    nodes.start("a")
    nodes.start("b")
    nodes.wait_for_pause(10, checkpoint=8)


@pytest.mark.parametrize("lost_rank", [0, 1])
def test_a_spare_takes_over_in_a_shared_directory(tmp_path: Path, lost_rank: int) -> None:
    nodes = Nodes(tmp_path, f"--nnodes 2 --run-dir {tmp_path / 'run'}", is_shared=True)
    train_until_step_10(nodes)
    nodes.start("c")
    nodes.wait_for_line("c", "this host is a spare")
    nodes.kill(nodes.host_of(lost_rank))
    nodes.go_on(10)
    nodes.end()
    assert files_in(nodes.disk("c")) == plain_files(tmp_path / "plain")


def test_a_notice_to_the_node_of_rank_0_loses_no_step(with_store: Nodes) -> None:
    nodes = with_store
    train_until_step_10(nodes)
    nodes.start("c")
    nodes.wait_for_line("c", "this host is a spare")
    nodes.stop(nodes.host_of(0), 10)
    nodes.end()
    assert "resumed from step 10" in nodes.live["c"].output(), nodes.output()
    assert files_in(nodes.disk("c")) == nodes.download() == plain_files(nodes.directory / "plain")


def test_a_host_waits_for_the_replacement_of_one_that_had_a_notice(with_store: Nodes) -> None:
    nodes = with_store
    train_until_step_10(nodes)
    first = nodes.host_of(0)
    nodes.stop(nodes.host_of(1), 10)
    nodes.start("c")
    nodes.end()
    assert "resumed from step 10" in nodes.live[first].output(), nodes.output()
    assert files_in(nodes.disk(first)) == nodes.download() == plain_files(nodes.directory / "plain")


def test_results_that_were_lost_with_a_node_are_named(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path, f"--nnodes 2 --run-dir {tmp_path / 'run'}")
    train_until_step_10(nodes)
    nodes.kill(nodes.host_of(0))
    nodes.go_on(10)
    nodes.start("c")
    nodes.end(2)
    assert "this host lacks out/best.pt" in nodes.output()


def test_the_nodes_may_change_places_between_launches(with_store: Nodes) -> None:
    nodes = with_store
    train_until_step_10(nodes)
    first = nodes.host_of(0)
    second = nodes.host_of(1)
    nodes.stop(second, 10)
    os.kill(nodes.live[first].pid, signal.SIGTERM)
    nodes.end(143)
    (checkpoints,) = nodes.disk(first).glob("runs/*/checkpoints")
    shutil.rmtree(checkpoints)  # they would give that host rank 0 again
    nodes.start(second)
    nodes.wait_for_line(second, "waiting for hosts")
    nodes.start(first)
    nodes.end()
    assert nodes.host_of(0) == second
    assert files_in(nodes.disk(second)) == nodes.download() == plain_files(nodes.directory / "plain")


def test_a_failure_after_training_fails_every_host(with_store: Nodes) -> None:
    nodes = with_store
    nodes.flags += " -- fail"
    nodes.pause_after(10)
    for name in "abc":
        nodes.start(name)
    nodes.wait_for_pause(10, checkpoint=8)
    nodes.go_on(10)
    nodes.end(1)
    assert all("failed after the training loop" in host.output() for host in nodes.live.values()), nodes.output()


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_further_host_of_a_pool_is_a_spare(tmp_path: Path, is_shared: bool) -> None:
    place = f"--run-dir {tmp_path / 'run'}" if is_shared else f"--checkpoint.store {tmp_path / 'store'}"
    nodes = Nodes(tmp_path, f"--with-others {place}", is_shared)
    nodes.pause_after(10)
    nodes.start("a")
    nodes.wait_for_pause(10, checkpoint=8)
    nodes.start("b")
    nodes.wait_for_line("b", "this host is a spare.* port that loop to outlast.run")
    nodes.stop("a", 10)
    nodes.end()
    assert "warning" not in nodes.output()
    expected = plain_files(tmp_path / "plain", ranks=1)
    assert files_in(nodes.disk("b")) == expected
    assert is_shared or nodes.download() == expected
