"""After `fit` or `train`, a script's objects are as the library alone leaves them, and it can train, test and save."""

import functools
import json
import tempfile
from fnmatch import fnmatchcase
from pathlib import Path

import pytest
from forked import Forked
from paths import PROGRAMS_DIR
from runs import scratch, user_env

SCRIPT = str(PROGRAMS_DIR / "trained_objects.py")
LAUNCH = ("-m", "outlast.cli", "launch", SCRIPT, "--page=off", "--run-dir=run")
TWO_GROUPS = ("--data-parallel=1", "--groups=2", "--fault_tolerance.min_replica_size=2")
VARYING = ("*._fs_token_", "*.logging_dir", "*._signature_columns.*")
"""These differ between any two processes."""
ITERATION = ("*._dataloader_references_ref.*", "*.train_dataloader.end_of_dataloader", "*.train_dataloader.remainder")
"""accelerate sets these when its loader is iterated, whereas outlast reads batches by index."""
OPTIONS = ("_run_options", "_sharding", "_num_runs", "_evaluator_metrics", "_instance_train", "_session")
KEPT_BY_SURVIVE = {
    "lightning": ("trainer.fit", "trainer.fit.*", "trainer._fit_impl*"),
    "hf": ("trainer", *(f"trainer.{n}" for n in OPTIONS)),
}
"""What makes the next training fault-tolerant in a script that has called `survive`."""


@functools.cache
def run(*words: str) -> Path:
    directory = Path(tempfile.mkdtemp(dir=scratch()))
    code = Forked([*words], directory / "log", None, user_env(), directory).wait(300)
    output = (directory / "log").read_text()
    assert code == 0 and "warning:" not in output, output
    assert len([*directory.glob("saved-*/model.*")]) == 1  # a follower writes nothing
    return directory


def objects(directory: Path, training: int, omitted: tuple[str, ...]) -> dict[str, str]:
    found = json.loads((directory / f"objects-{training}.json").read_text())
    return {path: value for path, value in found.items() if not any(fnmatchcase(path, each) for each in omitted)}


@pytest.mark.parametrize("how", ["survive", "launch", "launch and survive"])
@pytest.mark.parametrize("library", ["lightning", "hf"])
def test_objects_are_those_of_a_plain_run(library: str, how: str) -> None:
    command = (*LAUNCH, *TWO_GROUPS, "--") if "launch" in how else (SCRIPT,)
    plain, trained = run(SCRIPT, library), run(*command, library, *how.split())
    omitted = (*VARYING, *ITERATION, *(KEPT_BY_SURVIVE[library] if "survive" in how else ()))
    for training in range(2):
        assert objects(trained, training, omitted) == objects(plain, training, omitted)
    assert len([*trained.rglob("checkpoints/../done.json")]) == 2  # both trainings were fault-tolerant


def test_a_trainer_with_several_devices_is_pickled_without_outlast() -> None:
    run(*LAUNCH, "--data-parallel=2", "--groups=1", "--ranks-per-group=2", "--", "lightning")
