"""Every option in a script's help has an effect on a script.

An option is shown by a loop in this process (`IN_PROCESS`), by a real launch (`@shows`), or by a test in another file
that needs hosts, Ray or GPUs (`ELSEWHERE`). The evidence is what the run does, never that a setting was parsed.
"""

import json
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from forked import EXACT
from paths import PROGRAMS_DIR
from runs import Process, Shell, eventually, groups_of

from outlast.config.settings import Settings
from outlast.config.sources.parser import Sources
from outlast.core.events import read_events
from outlast.core.run_dir import checkpoint_files
from outlast.errors import EXIT_OK
from outlast.launch.command_line.help_text import exit_if_help
from outlast.launch.helpers.lighthouse import free_port
from tests.system.launch.command_line.test_option_effects import ELSEWHERE, FT, IN_PROCESS, option_of

# --- Real launches ---------------------------------------------------------------------------------


LAUNCHED: set[str] = set()
ALERT = 'sh -c "echo $0 >> alerts"'
"""A command that appends an alert to a file."""
BOTH = f"--groups=2 {' '.join(EXACT)} {FT}min_replica_size=2"


def shows(*options: str) -> Callable[[Callable], Callable]:
    """Register the options whose effect a test with real launches shows."""
    LAUNCHED.update(options)
    return lambda test: test


class Probe(Shell):
    """Launches `option_probe.py` in a new directory."""

    def __init__(self, directory: Path, flags: str, case: str = "facts") -> None:
        directory.mkdir(exist_ok=True)
        self.directory = directory
        line = f"outlast launch {PROGRAMS_DIR / 'option_probe.py'} {flags} -- {case}"
        super().__init__(directory / "out", line, directory, {"OUTLAST_TOKEN": "secret"})

    def run_dir(self) -> Path:
        def find() -> list[Path]:  # `glob` fails if a directory vanishes meanwhile
            return [Path(folder) for folder, names, _ in os.walk(self.directory) if "events" in names]

        return eventually(find, "a run directory")[0]

    def events(self, kind: str) -> list[dict[str, Any]]:
        return [event for event in read_events(self.run_dir()) if event["kind"] == kind]

    def facts(self) -> dict[str, Any]:
        """Wait for the run to finish, and return what the script has seen."""
        assert self.end() == EXIT_OK, self.output()
        return json.loads((self.directory / "facts.json").read_text())


@shows("--config", "--groups", "--ranks-per-group", "--run-dir", "--page", "--default-seed")
@shows("--training.threads", f"{FT}lighthouse", f"{FT}host", f"{FT}recheck", "--alerts.to")
def test_the_options_of_one_host(tmp_path: Path) -> None:
    def observe(launch: Probe) -> dict[str, Any]:
        facts = launch.facts()
        return {
            "--config": len(checkpoint_files.checkpoint_steps(launch.run_dir())) > 1,
            "--groups": len({event["group"] for event in launch.events("spawn")}),
            "--ranks-per-group": facts["ranks"],
            "--run-dir": launch.run_dir().name,
            "--page": "dashboard: http" in launch.output(),
            "--default-seed": facts["drawn"],
            "--training.threads": facts["threads"],
            f"{FT}lighthouse": launch.events("lighthouse")[0]["address"],
            f"{FT}host": "127.0.0.2" in facts["listeners"],
            f"{FT}recheck": any(event.get("checked") for event in launch.events("commit")),
            "--alerts.to": (launch.directory / "alerts").exists(),
        }

    (config := tmp_path / "each.toml").write_text('[checkpoint]\ninterval = 1\nasync_mode = "disabled"\n')
    url, drawn = f"http://127.0.0.1:{free_port()}", torch.rand((), generator=torch.Generator().manual_seed(7)).item()
    expected = {
        f"--config={config}": True,
        "--groups=2": 2,
        "--ranks-per-group=2": 2,
        "--run-dir=mine": "mine",
        "--page=off": False,
        "--default-seed=7": drawn,
        "--training.threads=2": 2,
        f"{FT}lighthouse={url}": url,
        f"{FT}host=127.0.0.2": True,
        f"{FT}recheck=1": True,
        f"--alerts.to='{ALERT}'": True,
    }
    without = observe(Probe(tmp_path / "without", ""))
    found = observe(Probe(tmp_path / "with", f"{FT}min_replica_size=2 {' '.join(expected)}"))
    assert found == {option_of(flag): value for flag, value in expected.items()}
    assert not [option for option in found if found[option] == without[option]]


@shows("--data-parallel")
def test_data_parallel_chooses_the_groups_and_the_batch_with_float_accumulation(tmp_path: Path) -> None:
    launch = Probe(tmp_path, "--data-parallel=2 --page=off")
    assert launch.facts()["microbatches"] == 8 and {event["group"] for event in launch.events("spawn")} == {0, 1}
    assert {event["trajectory"]["accumulation"] for event in launch.events("start")} == {"float"}


@shows("--chaos", "--chaos-seed", f"{FT}min_replica_size", f"{FT}interface")
def test_the_seed_chooses_a_victim_for_which_the_survivor_waits(tmp_path: Path) -> None:
    found = []
    for name, flags in (("without", ""), ("with", f"--chaos-seed=1 {FT}interface=lo,lo")):
        launch = Probe(tmp_path / name, f"{BOTH} --page=off --chaos='kill at step 2' {flags}", "chaos")
        interfaces = launch.facts()["nccl_interfaces"]
        (death,) = (event for event in launch.events("died") if event["code"])
        assert all(groups_of(commit) == {0, 1} for commit in launch.events("commit"))
        found.append((death["group"], interfaces))
    assert found[0][0] != found[1][0] and found[0][1] != found[1][1] == "lo,lo"


@shows(f"{FT}encrypt")
def test_gradients_between_hosts_are_encrypted_unless_that_is_off(tmp_path: Path) -> None:
    for name, flags, expected in (("without", "", [True]), ("with", f"{FT}encrypt=false", [False])):
        assert Probe(tmp_path / name, f"{BOTH} --page=off {flags}", "remote").facts()["encrypted"] == expected


@shows(f"{FT}fragment_sync_delay")
def test_steps_that_overlap_with_an_exchange_are_discarded(tmp_path: Path) -> None:
    """The bias has a constant gradient, so it counts the steps whose updates are kept."""
    flags = f"{BOTH} --page=off {FT}semi_sync_method=local_sgd {FT}sync_steps=2"
    without = Probe(tmp_path / "without", flags).facts()["bias"]
    found = Probe(tmp_path / "with", f"{flags} {FT}fragment_sync_delay=1").facts()["bias"]
    assert 0 < found / without < 0.9


def strike(directory: Path, flags: str, case: str, groups: int = 2) -> tuple[Probe, float]:
    """Start the groups, and return the launch and the time at which group 1 has stopped taking part."""
    launch = Probe(directory, f"--groups={groups} {' '.join(EXACT)} --page=off {flags}", case)
    eventually(lambda: sum(len(commit["by"]) == groups for commit in launch.events("commit")) > 3, "all groups train")
    (directory / "fault").touch()
    eventually((directory / "struck").exists, "the fault")
    return launch, (directory / "struck").stat().st_mtime


def seconds_waited(directory: Path, flags: str, case: str, groups: int = 2) -> float:
    """Return how long the other groups wait for group 1."""
    launch, at = strike(directory, flags, case, groups)
    later = eventually(
        lambda: [e for e in launch.events("commit") if e["t"] > at and 1 not in groups_of(e)], "a step", 60
    )
    launch.popen.kill()
    return later[0]["t"] - at


@shows(f"{FT}detection", "--alerts.no_step_s")
@pytest.mark.timing
def test_a_frozen_group_stalls_its_peer_until_it_is_detected(tmp_path: Path) -> None:
    alerts = f"--alerts.to='{ALERT}'"
    without = seconds_waited(tmp_path / "without", alerts, "freeze")
    found = seconds_waited(tmp_path / "with", f"{alerts} --alerts.no_step_s=1 {FT}detection=5", "freeze")
    assert without < 3.5 < found
    texts = ["".join(file.read_text() for file in (tmp_path / name).glob("alerts")) for name in ("without", "with")]
    assert ["no step committed" in text for text in texts] == [False, True]


@shows(f"{FT}join_timeout_ms")
@pytest.mark.timing
def test_a_busy_group_is_left_behind_after_the_join_timeout(tmp_path: Path) -> None:
    assert seconds_waited(tmp_path, f"{FT}join_timeout_ms=1000", "busy", groups=3) < 8, "the default is 600 s"


@shows(f"{FT}process_group_timeout_ms", f"{FT}microbatch_timeout_ms")
@pytest.mark.timing
@pytest.mark.parametrize("timeout", ["process_group_timeout_ms", "microbatch_timeout_ms"])
def test_a_hung_group_is_killed_sooner(tmp_path: Path, timeout: str) -> None:
    launch, at = strike(tmp_path, f"{FT}{timeout}=2000", "hang")
    assert eventually(lambda: launch.events("died"), "the kill")[0]["t"] - at < 9, "the default is 10 s"


@shows("--lighthouse", "--bucket")
def test_a_site_joins_a_script_with_the_settings_in_its_bucket(tmp_path: Path) -> None:
    address, bucket = f"127.0.0.1:{free_port()}", tmp_path / "bucket"
    server = f"--bind={address}", "--heartbeat-timeout-ms=2000", "--http=none", "--state=none", "--private"
    Process(tmp_path / "lighthouse.out", "lighthouse", *server, env={"OUTLAST_TOKEN": "secret"})
    join = f"--lighthouse={address} --bucket={bucket} --page=off"
    first = Probe(tmp_path / "a", f"{join} {FT}semi_sync_method=diloco {FT}sync_steps=2 {FT}min_replica_size=2")
    eventually((bucket / "settings").exists, "the first site shares its settings")
    second = Probe(tmp_path / "b", join)
    assert [first.end(), second.end()] == [EXIT_OK, EXIT_OK], first.output() + second.output()
    assert {frozenset(groups_of(e)) for e in read_events(bucket) if e["kind"] == "commit"} == {frozenset({0, 100})}


# --- Hosts, Ray and GPUs ---------------------------------------------------------------------------


def test_every_option_in_the_help_is_shown_to_have_an_effect(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        exit_if_help(Sources.from_args(["--help-all"]), Settings)
    listed = set(re.findall(r"^  (--[\w.-]+)", capsys.readouterr().out, re.MULTILINE))
    elsewhere = {option for options in ELSEWHERE.values() for option in options}
    assert listed == {option_of(flag) for flag, *_ in IN_PROCESS} | LAUNCHED | elsewhere
