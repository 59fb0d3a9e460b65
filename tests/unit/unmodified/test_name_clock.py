"""Timestamps in names are the run's start time, and all other clock readings are real."""

import datetime
import runpy
import time
from pathlib import Path
from typing import Any

import pytest

from outlast.unmodified.name_clock import NameClock

START_S = 1_000_000_000.0
IMPORTS = "import datetime as dt, os, pathlib, time\nfrom datetime import date, datetime\n"


def run_script(directory: Path, body: str, is_enabled: bool = True) -> dict[str, Any]:
    (directory / "script.py").write_text(IMPORTS + body)
    clock = NameClock(START_S, lambda: is_enabled)
    clock.install()
    try:
        return runpy.run_path(str(directory / "script.py"), {"root": directory})
    finally:
        clock.close()


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ('name = "out/" + datetime.now().strftime("%Y")', "out/2001"),
        ('name = (\n"a-"\n+ "b-" + dt.datetime.now()\n.strftime("%Y")\n)', "a-b-2001"),
        ('name = f"{datetime.now(dt.UTC):%Y-%m-%d %H}"', "2001-09-09 01"),
        ("name = str(date.today().year)", "2001"),
        ('now = datetime.now()\nprint(f"{now}")\nname = now.strftime("%Y")', "2001"),
        ('name = time.strftime("%Y")', "2001"),
        ('name = time.strftime("%Y", time.localtime(time.time()))', "2001"),
        ('name = f"run-{int(time.time() * 1000)}"', "run-1000000000000"),
        ('name = "run-%d" % time.time()', "run-1000000000"),
        ('name = "run-{}".format(round(time.time()))', "run-1000000000"),
    ],
)
def test_name_has_the_start_time(tmp_path: Path, body: str, expected: str) -> None:
    assert run_script(tmp_path, body)["name"] == expected


@pytest.mark.parametrize(
    "body",
    [
        "now = time.time()",
        "now = time.time() + 60",
        'now = time.time()\nname = f"{now}"\nelapsed = time.time() - now',
        'start = datetime.now()\nname = f"{start}"\nis_late = datetime.now() > start\nnow = start.timestamp()',
        'seen = []\ninfo = seen.append\ninfo(f"{time.time()}")\nnow = float(seen[0])',
    ],
)
def test_time_that_is_measured_or_logged_is_real(tmp_path: Path, body: str) -> None:
    before = time.time() - 1
    assert run_script(tmp_path, body)["now"] >= before


def test_clock_is_real_for_a_script_that_calls_outlast_and_once_training_has_begun(tmp_path: Path) -> None:
    originals = [time.time, time.strftime, vars(datetime.datetime)["now"]]
    assert run_script(tmp_path, 'name = time.strftime("%Y")', is_enabled=False)["name"] != "2001"
    script = run_script(tmp_path, 'def later(strftime=time.strftime):\n return strftime("%Y")')
    assert script["later"]() != "2001"
    assert originals == [time.time, time.strftime, vars(datetime.datetime)["now"]]


def test_timestamped_directory_may_exist_because_a_peer_has_created_it(tmp_path: Path) -> None:
    body = 'out = root / time.strftime("%Y")\nos.makedirs(out)\nout.mkdir()'
    assert run_script(tmp_path, body)["out"] == tmp_path / "2001"
    with pytest.raises(FileExistsError):
        run_script(tmp_path, 'os.mkdir(root / "2001")')
    with pytest.raises(FileExistsError):
        run_script(tmp_path, f'os.utime(root / "2001", (0, 0))\n{body}')
