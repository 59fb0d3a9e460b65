"""Runs that earlier releases have written continue with today's code; see `tests/data/stored_runs/README.md`."""

import json
import re
import shutil
from pathlib import Path

import pytest
from forked import FRAMEWORKS, TORCH, outlast
from paths import DATA_DIR, PROGRAMS_DIR
from pins import has_pinned_versions

from outlast.audit import audit
from outlast.core.events import read_events
from outlast.errors import EXIT_OK

# Another release of a library has other settings, which a resume compares.
pytestmark = pytest.mark.skipif(
    not has_pinned_versions("torch", "transformers", "lightning"), reason="needs the pinned libraries"
)

SAMPLES = DATA_DIR / "stored_runs"
SCRIPT = "stored_programs.py"
ROTATED_TOKEN = "MARK_made_up_2"


@pytest.fixture(autouse=True)
def no_global_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove what Lightning's `seed_everything` in an earlier test has left behind."""
    monkeypatch.delenv("PL_GLOBAL_SEED", raising=False)


def copy_sample(name: str, directory: Path) -> None:
    shutil.copytree(SAMPLES / name, directory, ignore=shutil.ignore_patterns("weights.json"), dirs_exist_ok=True)
    shutil.copy(PROGRAMS_DIR / SCRIPT, directory)


def assert_weights_of_release(name: str, directory: Path) -> None:
    """Compare with the weights that the sample's own release has reached, up to the rounding of another CPU."""
    expected = json.loads((SAMPLES / name / "weights.json").read_text())
    assert json.loads((directory / "weights.json").read_text()) == pytest.approx(expected, abs=1e-5)


def resume(name: str, directory: Path, **env: str) -> str:
    """Finish a sample's run, check its weights and its audit, and return the output."""
    copy_sample(name, directory)
    program = name.rpartition("-")[2]
    server = TORCH if program == "loop" else FRAMEWORKS
    code, output = server.run(directory, [SCRIPT, program], SAMPLE_TOKEN=ROTATED_TOKEN, ALLOW_CHANGE="torch", **env)
    assert code == EXIT_OK and "resumed from step 3" in output and "warning:" not in output, output
    assert_weights_of_release(name, directory)
    verdict = audit(read_events(next(directory.rglob("done.json")).parent))
    assert verdict.finished and not verdict.broken
    return output


@pytest.mark.parametrize("program", ["loop", "transformers", "lightning"])
@pytest.mark.parametrize("numerics", ["0.1.0", "0.2.0"])
def test_a_run_with_other_hashes_continues_with_one_notice(tmp_path: Path, numerics: str, program: str) -> None:
    output = resume(f"numerics-{numerics}-{program}", tmp_path)
    (notice,) = re.findall("notice: this run.*", output)
    assert f"numerics {numerics} up to step 3" in notice
    if program == "loop":  # its model is compiled, and those numerics have hashed the wrapper too
        assert "would go unnoticed: initial_state" in notice


@pytest.mark.parametrize("program", ["transformers", "lightning"])
@pytest.mark.parametrize("release", ["0.3.0", "0.4.0"])
def test_a_data_parallel_run_neither_skips_nor_repeats_samples(tmp_path: Path, release: str, program: str) -> None:
    output = resume(f"release-{release}-{program}", tmp_path, OUTLAST_DATA_PARALLEL="2")
    assert output.count("numerics 0.4.0 up to step 3") == 1
    assert ("takes consecutive batches" in output) == (release == "0.3.0")


def test_a_stored_secret_may_be_rotated_and_is_neither_shown_nor_stored_again(tmp_path: Path) -> None:
    output = resume("release-0.5.0-loop", tmp_path)
    (notice,) = re.findall("notice.*", output)
    assert notice.endswith("would go unnoticed: Linear.hf_token") and "MARK" not in output
    files = [file.relative_to(tmp_path) for file in (tmp_path / "run").rglob("*") if file.is_file()]
    with_secret = [file for file in files if b"MARK" in (tmp_path / file).read_bytes()]
    assert with_secret, "the sample's own files have it"
    for file in with_secret:
        assert (tmp_path / file).read_bytes() == (SAMPLES / "release-0.5.0-loop" / file).read_bytes()


def test_a_run_that_has_stored_the_names_of_enum_members_continues_with_one_notice(tmp_path: Path) -> None:
    output = resume("release-0.6.0-transformers", tmp_path)
    (notice,) = re.findall("notice.*", output)
    assert notice.endswith("would go unnoticed: args.lr_scheduler_type, args.optim") and "verified the resume" in output


@pytest.mark.parametrize("program", ["loop", "transformers"])
def test_a_run_with_todays_formats_continues_without_a_notice(tmp_path: Path, program: str) -> None:
    output = resume(f"release-0.7.0-{program}", tmp_path)
    assert "notice" not in output and "verified the resume" in output


@pytest.mark.parametrize("is_new_host", [False, True])
def test_a_launched_run_continues_with_its_log(tmp_path: Path, is_new_host: bool) -> None:
    copy_sample("release-0.5.0-launch", tmp_path)
    if is_new_host:
        shutil.rmtree(tmp_path / "run")
        (tmp_path / "steps.log").unlink()
    flags = ["--run-dir=run", "--checkpoint.store=store", "--data-parallel=1", "--groups=1", "--page=off"]
    done = outlast("launch", SCRIPT, *flags, "--allow-change=torch", "--", "logged", cwd=tmp_path)
    output = done.stdout + done.stderr
    assert done.returncode == EXIT_OK and "resumed from step 3" in output and "warning:" not in output, output
    assert_weights_of_release("release-0.5.0-launch", tmp_path)
    assert (tmp_path / "store/outputs/steps.log").read_text().split() == [str(step) for step in range(1, 13)]


def test_the_built_in_trainers_first_checkpoint_and_corpus_give_the_recorded_losses(tmp_path: Path) -> None:
    def losses() -> list[float]:
        return [event["loss"] for event in read_events(tmp_path / "run") if event["kind"] == "commit"]

    copy_sample("first-built-in", tmp_path)
    recorded = losses()
    flags = ["--config=run/config.toml", "--job.run_dir=run", "--data.path=corpus", "--allow-change=torch"]
    done = outlast("train", *flags, cwd=tmp_path)
    assert done.returncode == EXIT_OK and "resumed from step 3" in done.stdout, done.stdout + done.stderr
    assert len(recorded) == 6 and losses()[6:] == pytest.approx(recorded[3:], rel=1e-5)
