"""The commands of the torchrun recipe in docs/guides/trainer.md, and its errors."""

from pathlib import Path

import pytest
from manual import page_text
from paths import ROOT
from runs import (
    Shell,
)

LIGHTHOUSE = "outlast lighthouse --min-replicas 2"
GROUP = (
    "TRAIN_FILE=outlast.ft.train CONFIG_FILE=./configs/llama3_ft_debug.toml NGPU={ranks} ./run_train.sh "
    "--parallelism.data_parallel_shard_degree={ranks} --fault_tolerance.enable --fault_tolerance.group_size=2 "
    "--fault_tolerance.replica_id={group}"
)


def test_docs_show_the_tested_commands() -> None:
    text = page_text("trainer")
    for line in (LIGHTHOUSE, GROUP.format(ranks=1, group=0)):
        assert f"\n{line}\n" in text


def rejection_message(run: Shell) -> str:
    """Wait for the command to be rejected, and return the reason, which must be its last line."""
    code = run.end()
    *before, last = run.output().splitlines()
    assert code == 2 and last.startswith("outlast: "), run.output()
    assert "Traceback" not in run.output() and "FAILED" not in run.output()
    # torchrun stops the other ranks with SIGTERM.
    expected_notes = ("run directory", "the command line overrides", "stopped as asked (SIGTERM)")
    assert {line.partition(":")[2] for line in before if not any(note in line for note in expected_notes)} <= {last}
    return last


@pytest.mark.parametrize(
    ("env", "message"),
    [
        ({"NGPU": "0"}, "NGPU=0: expected a number of ranks, 1 or more"),
        ({"NGPU": "two"}, "NGPU=two: expected a number"),
        ({"LOG_RANK": "a"}, "LOG_RANK=a: expected a list of ranks"),
        ({"MAX_RESTARTS": "x"}, "MAX_RESTARTS=x: expected a number"),
        ({"TRAIN_FILE": "torchtitan.experiments.ft.train"}, "use TRAIN_FILE=outlast.ft.train"),
    ],
)
def test_script_rejects_an_invalid_variable(tmp_path: Path, env: dict[str, str], message: str) -> None:
    assert message in rejection_message(Shell(tmp_path / "out", str(ROOT / "run_train.sh"), tmp_path, env, anew=True))


def test_rejection_by_a_rank_is_the_last_line(tmp_path: Path) -> None:
    line = f"{ROOT / 'run_train.sh'} --parallelism.data_parallel_shard_degree=3"
    shown = Shell(tmp_path / "shown", line, tmp_path, {"NGPU": "2", "LOG_RANK": "0,1"})
    hidden = Shell(tmp_path / "hidden", line, tmp_path, {"NGPU": "2", "LOG_RANK": "7"})
    assert "data_parallel_shard_degree = 3, but the group has 2 ranks: expected 2, or -1" in rejection_message(shown)
    assert rejection_message(hidden) == hidden.output().strip()
