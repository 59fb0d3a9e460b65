"""The lines about the hosts that come and go in a pool, and how often the status line is printed between them."""

import pytest
from fake_run import FakeRun

from outlast.launch.console import screen
from outlast.launch.console.screen import Progress, Screen


def lines_of(run: FakeRun, group: int, hosts: str = "abc") -> list[str]:
    """Return what a group's launcher prints, if each group runs on the host with the letter at its number."""
    lines = list[str]()
    progress = Progress(log_host_change=lines.append)
    progress.add({"kind": "launch", "t": 0.0, "first": group, "groups": 1})
    for event in run.events:
        if event["kind"] == "quorum":
            event["hosts"] = {name: f"spot-{hosts[int(name[1])]}" for name in event["members"]}
        progress.add(event)
    return lines


def pool() -> FakeRun:
    run = FakeRun(steps=100)
    run.start(0)
    run.run(2).join(1, 1.0)
    run.run(4).join(2, 1.0)
    return run.run(6)


def test_each_arrival_loss_and_return_is_one_line() -> None:
    run = pool()
    run.kill(1)
    run.run(8).join(1, 1.0)
    expected = [
        "spot-b joined; 2 hosts are training",
        "spot-c joined; 3 hosts are training",
        "spot-b was lost; 2 hosts are left",
        "spot-b is back; 3 hosts are training",
    ]
    assert lines_of(run.run(10), 0) == expected
    assert lines_of(run, 1) == [*expected[:2], expected[3]]
    assert lines_of(run, 2) == expected[1:]


@pytest.mark.parametrize(
    ("departure", "expected"),
    [
        ("stopped", ["spot-c has left; 2 hosts are left"]),
        ("left_out", ["spot-c is left out because of its link; 2 hosts are left"]),
        ("finished", []),
    ],
)
def test_a_host_that_has_given_notice_is_not_lost(departure: str, expected: list[str]) -> None:
    run = pool()
    run.emit("quorum", 0, members={run.name(0): [], run.name(1): []}, departures={run.name(2): departure})
    assert lines_of(run, 0)[2:] == expected


def test_a_group_is_named_if_its_host_has_others() -> None:
    run = pool()
    run.kill(2)
    assert lines_of(run.run(7), 0, hosts="abb")[-1] == "g2 on spot-b was lost; 2 groups are left"


def test_hosts_whose_groups_restart_after_a_change_of_leader_have_not_left() -> None:
    run = pool()
    run.kill(0)
    run.quorum()
    for group in (1, 2):
        run.emit("handover", group, step=4, lacks="best", is_lost=False)
        run.kill(group, chaos=False)
    run.step = 4
    run.start(1, step=4)
    run.run(5).join(2, 1.0)
    run.run(7).kill(2)
    run.run(8).join(2, 1.0)
    changes = [line.partition(";")[0] for line in lines_of(run.run(9), 1)[2:]]
    assert changes == ["spot-a was lost", "spot-c was lost", "spot-c is back"]


def test_status_lines_become_rare_until_something_happens(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    progress, now = Progress(), 0
    monkeypatch.setattr(screen.time, "monotonic", lambda: now)
    console = Screen()
    for now in range(0, 86_400, 10):
        progress.step = now
        console.show(progress)
    assert 280 < capsys.readouterr().out.count("\n") < 320
    for incident in ("one", "another"):
        now += 10
        progress.incident = incident
        console.show(progress)
        assert capsys.readouterr().out
