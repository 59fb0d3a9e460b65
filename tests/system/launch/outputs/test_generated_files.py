"""After kills and stops, on the same disk or an empty one, a generated script's files equal the plain script's.

A seed chooses the script (`file_scripts/generator.py`) and its faults (`file_scripts/launches.py`). To choose the
seeds, list them or their ranges in `FILE_SEEDS`. `FILE_FAULTS=N` keeps only each seed's first N faults:

    FILE_SEEDS=17,40:50 pytest tests/system/launch/outputs/test_generated_files.py
    FILE_SEEDS=17 FILE_FAULTS=0 pytest tests/system/launch/outputs/test_generated_files.py --basetemp /tmp/17

The test's directory keeps the plain run in `plain`, each disk in `diskN`, the store and the download. A script also
runs by hand, without faults. A seed always has the same faults, but a background upload or a stop may be quicker or
slower, so a failure may need a few attempts to recur.
"""

import os
from dataclasses import replace
from pathlib import Path

import pytest
from cases import by_check
from file_scripts.contents import LINK, Contents, differences, expected_download, read_directory, regular_files
from file_scripts.generator import FileScript, generate
from file_scripts.launches import RUN_DIR, FaultyRun, PlainRun, draw_schedule, run_plainly
from forked import outlast

from outlast.errors import EXIT_OK


def chosen_seeds() -> list[int]:
    """Return the seeds in `FILE_SEEDS`, or else those of the running check."""
    seeds = []
    for part in os.environ.get("FILE_SEEDS", f"0:{by_check(2, release=10, full=100)}").split(","):
        start, _, stop = part.partition(":")
        seeds += range(int(start), int(stop or int(start) + 1))
    return seeds


def check_download(store: Path, directory: Path, plain: PlainRun) -> list[str]:
    """Download a store's outputs, and return what is wrong with them."""
    done = outlast("download", store, directory, cwd=directory.parent)
    output = done.stdout + done.stderr
    files = regular_files(read_directory(directory, without="_logs"))
    problems = differences("the download", files, expected_download(plain.final, plain.prepared, files))
    if done.returncode != EXIT_OK or "warning" in output.lower():
        problems.append(f"the download has exited with {done.returncode}:\n{output}")
    return problems


def without_links_to_caches(contents: Contents, script: FileScript, plain: PlainRun) -> Contents:
    """Return a directory's contents without the links that a cache in a numbered directory causes.

    A file from before training that the script reads is a cache, and stays in place. A restart therefore chooses the
    next number, which outlast links to the first.
    """
    for cache in map(Path, plain.prepared):
        if cache.match("logs/version_*/*") and f'read(f"{{out}}/{cache.name}")' in script.text:
            contents = {name: text for name, text in contents.items() if text != f"{LINK}{cache.parent.name}>"}
    return contents


@pytest.mark.parametrize("seed", chosen_seeds())
def test_faults_change_no_file(tmp_path: Path, seed: int) -> None:
    script = generate(seed)
    plain = run_plainly(script, tmp_path / "plain")
    schedule = draw_schedule(seed, plain.moments)
    if "FILE_FAULTS" in os.environ:
        schedule = replace(schedule, faults=schedule.faults[: int(os.environ["FILE_FAULTS"])])

    run = FaultyRun(script, schedule, plain.moments, tmp_path)
    is_finished = run.finish()
    problems = run.problems
    if is_finished:
        contents = without_links_to_caches(read_directory(run.disk, without=RUN_DIR), script, plain)
        problems += differences("the directory", contents, plain.final)
    if is_finished and schedule.has_store:
        problems += check_download(run.store, tmp_path / "download", plain)

    if problems:
        source = [f"{number:3} {line}" for number, line in enumerate(script.text.splitlines(), 1)]
        faults = [*map(str, schedule.faults)]
        report = [f"seed {seed}: {problems[0]}", "=== script", *source, "=== faults", *faults]
        pytest.fail("\n".join([*report, "=== launches", *run.transcript, "=== problems", *problems]), pytrace=False)
