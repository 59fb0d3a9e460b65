"""What a script's launch begins a new run with, and what it takes from a run that has begun."""

import json
from contextlib import closing
from pathlib import Path

import pytest
from launch_options import read_script_options
from remote_stores import write_checkpoint

from outlast.core.run_dir.checkpoint_files import checkpoint_path
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.startup_files import StartupUploader
from outlast.errors import ConfigError
from outlast.launch.command_line.options import LaunchOptions
from outlast.launch.command_line.script_defaults import begin_run
from outlast.launch.run_directory import RunDirectory
from outlast.programs.records.script_start import ScriptStart, read_start, write_start

RECORD_OF_0_7_0 = {"batch_multiplier": 3, "default_seed": 7, "time_s": 1.0, "data_parallel": None}


@pytest.fixture(autouse=True)
def own_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("OUTLAST_THREADS", raising=False)


def begin(flags: str = "", run_dir: str = "run", has_mesh: bool = False) -> LaunchOptions:
    options = read_script_options([*flags.split(), f"--run-dir={run_dir}"], has_mesh)
    Path(run_dir).mkdir(exist_ok=True)
    with closing(RunDirectory(Path(run_dir).absolute())) as directory:
        return begin_run(options, directory)


def batch_of(options: LaunchOptions) -> tuple[int, int, int | None, str]:
    return options.groups, options.ranks, options.script_options.data_parallel, options.config.training.accumulation


def seed_of(flags: str, run_dir: str) -> int | None:
    return begin(flags, run_dir).script_options.default_seed


def store_run(run_dir: str) -> None:
    """Give a run a checkpoint, and upload that with the run's records to the directory `store`."""
    write_checkpoint(Path(run_dir), 5)
    CheckpointStore("store").send(checkpoint_path(Path(run_dir), 5), 5)
    StartupUploader(Path(run_dir), "store").upload(replaces=True)


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("", (1, 1, 1, "float")),
        ("--groups 3", (3, 1, 1, "float")),
        ("--with-others", (1, 1, 1, "float")),
        ("--ranks-per-group 4", (1, 4, 4, "float")),
        ("--ranks-per-group 2 --groups 3", (3, 2, 2, "float")),
        ("--nodes-per-group 2", (1, 2, 2, "float")),
        ("--training.accumulation=exact", (1, 1, 1, "exact")),
        ("--ranks-per-group 2 --fault_tolerance.semi_sync_method=diloco", (1, 2, 1, "float")),
        ("--data-parallel 4", (4, 1, 4, "float")),
    ],
)
def test_a_new_run_has_the_batch_of_python_or_torchrun(flags: str, expected: tuple) -> None:
    assert batch_of(begin(flags)) == expected


def test_the_ranks_of_a_known_mesh_count_as_one() -> None:
    assert batch_of(begin("--ranks-per-group 4", has_mesh=True)) == (1, 4, 1, "float")


@pytest.mark.parametrize(
    ("flags", "threads", "gpus"),
    [
        ("", None, None),
        ("--data-parallel 1", None, None),
        ("--training.threads=3", 3, None),
        ("--groups 2", 1, 1),
        ("--ranks-per-group 2", 1, 1),
        ("--with-others", 1, 1),
        ("--data-parallel 2 --groups 1", 1, 1),
    ],
)
def test_only_a_single_process_gets_the_whole_host(flags: str, threads: int | None, gpus: int | None) -> None:
    begin(flags)
    start = read_start(Path("run"))
    assert (start.threads, start.gpus) == (threads, gpus)


def test_the_variable_chooses_the_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTLAST_THREADS", "3")
    options = begin("--groups 2")
    assert options.config.training.threads == 3 and options.origins["training.threads"].is_explicit


def test_the_batch_can_change_only_until_the_run_has_trained() -> None:
    assert batch_of(begin("--ranks-per-group 2")) == (1, 2, 2, "float")
    assert batch_of(begin()) == (1, 1, 1, "float")
    assert batch_of(begin("--data-parallel 3")) == (3, 1, 3, "float")
    assert begin().script_options.data_parallel == 3, "an option that was given stays"
    write_checkpoint(Path("run"), 5)
    assert begin("--ranks-per-group 3").script_options.data_parallel == 3
    with pytest.raises(ConfigError, match=r"^--data-parallel 2, but .* was started with --data-parallel 3, "):
        begin("--data-parallel 2")


def test_a_new_host_begins_as_the_stored_run_has() -> None:
    start = ScriptStart(default_seed=7, data_parallel=2, follows_ranks=True, threads=5)
    write_start(Path("first"), start)
    store_run("first")
    begin("--default-seed 1", "second")  # an earlier attempt on this disk, which has trained nothing
    options = begin("--checkpoint.store store", "second")
    assert batch_of(options) == (1, 2, 2, "float") and options.config.training.threads == 5
    assert read_start(Path("second")) == start
    changed = begin("--checkpoint.store store --data-parallel 3", "third")  # which a custom loop may allow
    assert batch_of(changed) == (3, 1, 3, "float") and changed.script_options.default_seed == 7


def test_a_stored_run_of_0_7_0_keeps_its_batch_its_sums_and_its_thread() -> None:
    Path("first/start").mkdir(parents=True)
    Path("first/start/values.json").write_text(json.dumps(RECORD_OF_0_7_0))
    store_run("first")
    for run_dir in ("first", "second"):
        options = begin("--checkpoint.store store", run_dir)
        assert batch_of(options) == (1, 1, None, "exact") and options.config.training.threads == 1
        assert read_start(Path(run_dir)) == ScriptStart(default_seed=7, threads=1, gpus=1, batch_multiplier=3)


def test_so_does_one_that_has_begun_without_a_launcher() -> None:
    write_checkpoint(Path("first"), 5)
    CheckpointStore("store").send(checkpoint_path(Path("first"), 5), 5)
    assert (
        batch_of(begin("", "first")) == batch_of(begin("--checkpoint.store store", "second")) == (1, 1, None, "exact")
    )


def test_each_run_draws_a_seed_that_its_hosts_share() -> None:
    assert seed_of("", "a") == seed_of("", "a") != seed_of("", "b")
    in_pool = seed_of("--checkpoint.store one", "c")
    assert seed_of("--checkpoint.store one", "d") == seed_of("--checkpoint.store one", "a") == in_pool
    assert seed_of("--checkpoint.store two", "e") != in_pool
    assert seed_of("--lighthouse 127.0.0.1:1", "f") == seed_of("--lighthouse 127.0.0.1:1", "g") == 0


def test_a_damaged_record_is_named() -> None:
    begin()
    Path("run/start/values.json").write_text("{}")
    with pytest.raises(ConfigError, match="is damaged"):
        begin()
