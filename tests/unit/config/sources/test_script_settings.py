"""A script's settings, and how they relate to the built-in trainer's `Config`."""

import dataclasses
import tomllib
from pathlib import Path

import pytest
from launch_options import read_script_options

from outlast.config import Settings, kept_toml
from outlast.config.settings import leaf_fields, leaf_values, with_values
from outlast.config.sources.parser import Sources
from outlast.config.sources.script_settings import IGNORED_SETTINGS, ignored_settings_warning, load_script_settings
from outlast.core.run_dir.run_identity import UNSAID
from outlast.trainer.config import Config, Training

PLACEHOLDERS = {"training.steps": 60, "training.seq_len": 2**20, "training.global_batch_size": 7, "training.seed": 3}
"""What `outlast.run` stored among the trainer's settings when a script had no settings of its own."""


def test_a_script_stores_no_section_of_the_trainer() -> None:
    stored = tomllib.loads(kept_toml(read_script_options(["--optimizer.lr=0.1", "--training.seq_len=8"]).config))
    assert [*stored] == [section.name for section in dataclasses.fields(Settings)]
    assert {f"{name}.{key}" for name in stored for key in stored[name]} <= dict(leaf_values(Settings())).keys()


@pytest.mark.parametrize(("stored", "expected"), [((100, 0.005), (None, None)), ((10, 0.5), (10, 0.5))])
def test_an_older_run_resumes_without_the_trainers_placeholders_and_defaults(
    stored: tuple[int, float], expected: tuple[int, float], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    keys = ("checkpoint.interval", "fault_tolerance.recheck")
    values = PLACEHOLDERS | {"checkpoint.keep_latest_k": 5, "checkpoint.keep_best": True}
    (tmp_path / "config.toml").write_text(
        kept_toml(with_values(Config(), values | dict(zip(keys, stored, strict=True))))
    )
    config = read_script_options([f"--run-dir={tmp_path}"]).config
    launched = {"fault_tolerance.enable": True, "parallelism.data_parallel_shard_degree": 1}
    kept = {"checkpoint.keep_latest_k": 5, **dict(zip(keys, expected, strict=True))}
    assert config == with_values(Settings(), launched | kept) and "ignoring" not in caplog.text


def test_the_trainers_defaults_count_as_given_in_flags_and_in_a_scripts_own_file(tmp_path: Path) -> None:
    given = load_script_settings(["--checkpoint.interval=100", "--fault_tolerance.recheck=0.005"])
    assert (given.checkpoint.interval, given.fault_tolerance.recheck) == (100, 0.005)
    (file := tmp_path / "config.toml").write_text(kept_toml(given))
    assert load_script_settings([f"--config={file}"]) == given


def test_a_script_has_or_ignores_each_of_the_trainers_settings() -> None:
    own, trainer = (dict(leaf_values(cls())).keys() for cls in (Settings, Config))
    assert own | set(IGNORED_SETTINGS) == trainer
    assert own & set(IGNORED_SETTINGS) == {"training.steps", "checkpoint.keep_best"}, "the engine reads these"
    assert "ignoring checkpoint.keep_best" in ignored_settings_warning(Sources.from_args(["--checkpoint.keep_best"]))


def test_the_core_knows_the_defaults_that_fingerprints_omit() -> None:
    omitted = {key: f.default for key, f, _ in leaf_fields(Config()) if f.metadata.get("if_changed")}
    assert (
        omitted | {"lora.rank": Config().lora.rank, "fault_tolerance.codec": Config().fault_tolerance.codec} == UNSAID
    )


def test_positional_arguments_keep_their_released_order() -> None:
    assert " ".join(f.name for f in dataclasses.fields(Config)) == (
        "job model lora data training optimizer lr_scheduler parallelism activation_checkpoint compile checkpoint "
        "validation fault_tolerance outer_optimizer metrics profiling alerts"
    )
    assert " ".join(f.name for f in dataclasses.fields(Training)) == (
        "steps seq_len local_batch_size global_batch_size accumulation mixed_precision_param max_norm seed "
        "deterministic require_deterministic tf32 max_skipped_steps device threads min_unit_ms"
    )
