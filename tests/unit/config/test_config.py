"""Config parsing and validation: TOML and flags round-trip, and invalid settings are rejected in one line."""

import dataclasses
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from cases import in_release
from paths import ROOT
from runs import corpus
from settings_page import render_reference

from outlast import cli
from outlast.config import MAX_UNITS, host_and_port, kept_toml, lighthouse_address, to_toml, with_run_dir
from outlast.config.sources.parser import new_run_dir, take_config_file, with_long_names
from outlast.errors import ConfigError
from outlast.trainer.config import (
    Config,
    Data,
    FaultTolerance,
    Model,
    Validation,
    check_config,
    load_config,
    trajectory_fields,
)
from outlast.trainer.config.custom_sections import describe_config_class, rebuild_config_class


def write_toml(folder: Path, text: str) -> Path:
    """Write a config file with this text and return its path."""
    file = folder / "run.toml"
    file.write_text(text)
    return file


def error_for(args: Sequence[str], file: Path | None = None, cls: type[Config] = Config) -> str:
    """Return the one-line error with which the settings are rejected."""
    with pytest.raises(ConfigError) as e:
        load_config(file, args, cls)
    line = str(e.value)
    assert line and "\n" not in line
    return line


# --- Round trip ------------------------------------------------------------------------------------


def test_default_config_is_valid():
    assert load_config(None) == Config()
    check_config(Config())
    assert load_config(None, ["--fault_tolerance.enable"]).fault_tolerance.enable


def test_flags_override_the_file(tmp_path: Path):
    file = write_toml(
        tmp_path, '[training]\nsteps = 7\nseed = 3\n[checkpoint]\nenable = false\n[model]\nflavor = "demo"\n'
    )
    read = load_config(file, ["--training.steps=9", "--checkpoint.enable", "--model.flavor", "8B"])
    assert (read.training.steps, read.training.seed, read.checkpoint.enable, read.model.flavor) == (9, 3, True, "8B")
    assert not load_config(file).checkpoint.enable


def test_last_repeated_flag_wins():
    assert load_config(None, ["--training.steps=9", "--training.steps=11"]).training.steps == 11


@pytest.mark.parametrize(
    ("args", "on"),
    [
        (["--checkpoint.enable"], True),
        *in_release(
            (["--checkpoint.enable=true"], True),
            (["--checkpoint.enable=True"], True),
            (["--checkpoint.enable", "true"], True),
            (["--checkpoint.enable=false"], False),
            (["--checkpoint.enable", "FALSE"], False),
            (["--checkpoint.no-enable"], False),
            (["--checkpoint.no_enable"], False),
            (["--checkpoint.no-enable=false"], True),
            (["--checkpoint.enable", "--training.steps=3"], True),
        ),
    ],
)
def test_boolean_flags_accept_every_spelling(args: list[str], on: bool):
    for before in ([], ["--checkpoint.enable=false"], ["--checkpoint.enable"]):
        assert load_config(None, [*before, *args]).checkpoint.enable is on


def test_dashes_and_underscores_are_equivalent():
    assert load_config(None, ["--training.local-batch-size=2"]).training.local_batch_size == 2


@dataclass(frozen=True)
class ExtendedConfig(Config):
    """A config with extra options and sections, like the launcher's."""

    groups: int = 3
    """A command option."""
    model2: Model = field(default_factory=Model)
    """A custom section."""


def test_subclass_adds_options_and_sections(tmp_path: Path):
    read = load_config(write_toml(tmp_path, "groups = 4\n[model2]\ndim = 8\n"), ["--training.steps=2"], ExtendedConfig)
    assert (read.groups, read.model2.dim, read.training.steps) == (4, 8, 2)
    assert "did you mean groups" in error_for([], write_toml(tmp_path, "gruops = 4\n"), ExtendedConfig)


def test_list_items_keep_commas_and_spaces(tmp_path: Path):
    given = Config(validation=Validation(prompts=("Once, there was", "def main():\n    ")))
    file = write_toml(tmp_path, to_toml(given))
    assert load_config(file) == given
    assert load_config(file, ["--validation.prompts=one, two"]).validation.prompts == ("one", "two")
    assert load_config(file, ['--validation.prompts=["one, two", "3"]']).validation.prompts == ("one, two", "3")


# --- Validation ------------------------------------------------------------------------------------


def test_stored_config_has_absolute_paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    given = Config(data=Data(mix=("code=0.7", "/books=0.3")), model=Model(weights="llama"))
    kept = load_config(write_toml(tmp_path, kept_toml(given)))
    assert kept.data == Data(mix=(f"{tmp_path}/code=0.7", "/books=0.3"))
    assert kept.model == Model(weights=f"{tmp_path}/llama")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[training\nsteps = 3", "not valid TOML"),
        ("[training]\nsteps = ", "not valid TOML"),
        ("[training]\nstep = 3", "training.step; did you mean training.steps?"),
        ("[training]\nlr = 3.0", "training.lr; did you mean optimizer.lr?"),
        ("steps = 3", "steps; did you mean training.steps?"),
        ("xyzzy = 3", "xyzzy; `outlast train --help` lists all"),
        ("[trainig]\nsteps = 3", "[trainig]; did you mean training?"),
        ("[qqq]\nsteps = 3", "unknown section [qqq]"),
        ("training = 3", "should be a table, [training]"),
        ('[training]\nsteps = "3"', "training.steps = '3'"),
        ("[training]\nsteps = 3.0", "expected int"),
        ("[training]\nsteps = true", "expected int"),
        ("[training]\nsteps = {a = 1}", "expected int"),
        ("[training]\nsteps = [3]", "expected int"),
        ("[training]\nsteps = 1979-05-27", "expected int"),
        ('[optimizer]\nlr = "1e-3"', "expected float"),
        ('[validation]\nprompts = "one"', "expected a list of strings"),
        ("[checkpoint]\nenable = 1", "expected bool"),
        ('[checkpoint]\nenable = "true"', "expected bool"),
        ('[training]\naccumulation = "int"', "one of 'exact', 'float'"),
        ("[job]\nrun_dir = 3", "expected str"),
        ('[fault_tolerance]\njoin_timeout_ms = "x"', "expected int"),
        ("[training]\nsteps = 0", "training.steps = 0: expected more than 0"),
        ("[optimizer]\nlr = nan", "optimizer.lr = nan"),
    ],
)
def test_invalid_file_is_rejected_in_one_line(tmp_path: Path, text: str, expected: str):
    assert expected in error_for([], write_toml(tmp_path, text))


def test_unreadable_file_is_rejected(tmp_path: Path):
    assert "No such file" in error_for([], tmp_path / "absent.toml")
    assert str(tmp_path) in error_for([], tmp_path)
    (tmp_path / "latin.toml").write_bytes(b'[job]\nrun_dir = "\xe9"\n')
    assert "UTF-8" in error_for([], tmp_path / "latin.toml")


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        (["--training.step=3"], "--training.step; did you mean --training.steps?"),
        (["--trainin.steps=3"], "did you mean --training.steps?"),
        (["--steps=3"], "did you mean --training.steps?"),
        (["--qqq"], "unknown setting --qqq"),
        (["--"], "unknown setting"),
        (["--training.steps"], "--training.steps: a value is missing"),
        (["--training.steps", "--training.seed=1"], "--training.steps: a value is missing"),
        (["--learning_rate=1e-4"], "did you mean --optimizer.lr?"),
        (["--training.steps=x"], "--training.steps=x: expected int"),
        (["--training.steps="], "training.steps"),
        (["--training.steps=3.0"], "training.steps"),
        (["--optimizer.lr=fast"], "optimizer.lr"),
        (["--training.accumulation=int"], "--training.accumulation=int: expected one of 'exact', 'float'"),
        (["--checkpoint.enable=1"], "expected true or false"),
        (["--checkpoint.enable=yes"], "expected true or false"),
        (["steps=3"], "unexpected argument 'steps=3'"),
        (["--training.steps=3", "4"], "unexpected argument '4'"),
        (["mine.toml"], "pass --config mine.toml"),
        (["--checkpoint.enable", "maybe"], "maybe"),
        (["--training.global_batch_size=25"], "nearest: 24"),
        (["--training.global_batch_size=2"], "nearest: 4"),
        ([f"--training.global_batch_size={4 * MAX_UNITS + 4}"], "microbatches per step"),
        (["--checkpoint.async_mode=sync"], "async_mode"),
        (["--checkpoint.max_unsaved_steps=99"], "less than checkpoint.interval = 100"),
        (["--checkpoint.allow_change=optimizer.lt"], "did you mean optimizer.lr?"),
        (["--checkpoint.allow_change=optimizer.lr,model.dim"], "model.dim can't change when resuming"),
        (
            ["--validation.enable", f"--validation.samples={4 * MAX_UNITS}"],
            "validation.samples = 40000 adds 10000 microbatches",
        ),
        (
            ["--fault_tolerance.enable", "--training.device=cpu", "--fault_tolerance.process_group=nccl"],
            "NCCL needs GPUs",
        ),
    ],
)
def test_invalid_flags_are_rejected_in_one_line(args: list[str], expected: str):
    assert expected in error_for(args)


def test_allow_change_accepts_repeated_flags_and_lists():
    args = ["--allow-change", "optimizer.lr", "--training.steps=9", "--allow-change=training.steps,corpus"]
    read = load_config(None, with_long_names(args)).checkpoint.allow_change
    assert read == ("optimizer.lr", "training.steps", "corpus")
    for args in (["--allow-change"], ["--allow-change", "--training.steps=9"]):
        with pytest.raises(ConfigError, match="--allow-change: a value is missing"):
            with_long_names(args)


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        (["group_size=7"], "6 microbatches per step for fault_tolerance.group_size = 7"),
        (["group_size=4", "semi_sync_method=diloco"], "group_size = 4 groups in semi-synchronous training"),
        (["group_size=2", "min_replica_size=3"], "min_replica_size = 3 is more than group_size = 2"),
        (["detection=0.05"], 'detection = 0.05: expected "lan", "wan", or 0.1 to 600 seconds'),
        (["detection=nan"], "detection = nan"),
        (["process_group_timeout_ms=600"], "process_group_timeout_ms = 600 is too short for detection = lan"),
        (["join_timeout_ms=999"], "expected at least twice the detection time, 1000"),
        (["detection=wan", "join_timeout_ms=3999"], "expected at least twice the detection time, 4000"),
        (["group_size=0"], "group_size = 0"),
        (["min_replica_size=0"], "min_replica_size = 0"),
        (["replica_id=-1"], "replica_id = -1"),
    ],
)
def test_invalid_fault_tolerance_settings_are_rejected(args: list[str], expected: str):
    assert expected in error_for(["--fault_tolerance.enable", *(f"--fault_tolerance.{arg}" for arg in args)])


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        (["outer_device=cpu"], "outer_device = 'cpu' needs fault_tolerance.semi_sync_method"),
        (["sync_steps=10"], "sync_steps = 10 needs fault_tolerance.semi_sync_method"),
        (
            ["semi_sync_method=diloco", "fragment_pattern=sequential"],
            "fragment_pattern = 'sequential' would be ignored",
        ),
        (["semi_sync_method=diloco", "fragment_sync_delay=30"], "expected less than sync_steps / num_fragments"),
        (["semi_sync_method=diloco", "num_fragments=4"], "sync_steps = 30 is not a multiple of num_fragments"),
        (["semi_sync_method=diloco", "error_feedback"], "which is lossless"),
    ],
)
def test_conflicting_or_ignored_semi_sync_settings_are_rejected(args: list[str], expected: str):
    assert expected in error_for([f"--fault_tolerance.{arg}" for arg in args])


def test_groups_beyond_the_work_of_a_round_are_spares():
    rounds = FaultTolerance(enable=True, group_size=3, semi_sync_method="diloco", sync_steps=12, num_fragments=2)
    assert [rounds.busy(n, units=6) for n in (1, 3, 6, 7, 9, 18, 19)] == [1, 3, 6, 6, 9, 18, 18]
    assert FaultTolerance().busy(7, units=6) == 6


NUMBERS = {
    f"{section.name}.{f.name}"
    for section in dataclasses.fields(Config)
    for f in dataclasses.fields(type(getattr(Config(), section.name)))
    if f.type in (int, float, int | None)
} - {"parallelism.data_parallel_shard_degree"}  # there, -1 means all ranks
SIZES = {key for key in NUMBERS if key.startswith("model.")}  # validated with the flavor, when the model is built


def get_setting(config: Config, key: str) -> Any:
    """Return the value of `section.key`."""
    section, _, name = key.partition(".")
    return getattr(getattr(config, section), name)


def with_setting(key: str, value: Any) -> Config:
    """Return the default fault-tolerant config with one setting changed, unvalidated."""
    section, _, name = key.partition(".")
    config = dataclasses.replace(Config(), fault_tolerance=FaultTolerance(enable=True))
    return dataclasses.replace(config, **{section: dataclasses.replace(getattr(config, section), **{name: value})})


@pytest.mark.parametrize("key", sorted(NUMBERS - SIZES))
def test_negative_and_nan_values_are_rejected(key: str):
    for value in (
        (-1, -1.0, float("nan"))
        if type(get_setting(Config(), key)) is float
        else (-2 if key == "checkpoint.load_step" else -1,)
    ):
        with pytest.raises(ConfigError, match=re.escape(key.rpartition(".")[2])):
            check_config(with_setting(key, value))


@pytest.mark.parametrize(
    ("key", "value"),
    [("optimizer.beta1", 1.0), ("optimizer.beta2", 1.5), ("lr_scheduler.min_lr_factor", 1.1)],
)
def test_fractions_out_of_range_are_rejected(key: str, value: float):
    with pytest.raises(ConfigError, match=re.escape(f"{key} = {value}")):
        check_config(with_setting(key, value))


def test_fault_tolerance_settings_are_ignored_when_it_is_disabled():
    load_config(None, ["--fault_tolerance.join_timeout_ms=1", "--fault_tolerance.group_size=100"])


# --- Helpers and derived values --------------------------------------------------------------------


def test_microbatch_count_is_global_batch_over_microbatch_size():
    """The number of replica groups doesn't affect how the global batch is divided."""
    c = load_config(None, ["--training.global_batch_size=16", "--training.local_batch_size=2"])
    assert (c.units(), c.units(ranks=2)) == (8, 4)


def test_fingerprint_has_exactly_the_settings_that_affect_the_weights():
    """Settings that only affect where a run is stored or how fast it runs may differ between groups."""
    fields = trajectory_fields(Config())
    rest = {"training.threads", "training.min_unit_ms", "training.device", "training.require_deterministic"}
    rest |= {"model.path", "model.weights"}  # fingerprinted by the hash of the contents
    rest |= {"model.block_attention"}  # fingerprinted only when enabled
    never = (
        "job.run_dir",
        "job.callbacks",
        "data.path",
        "data.tokenizer",
        "data.mix",
        "checkpoint.",
        "fault_tolerance.",
        "metrics.",
        "parallelism.",
        "profiling.",
        *rest,
    )
    assert not [key for key in fields if key.startswith(never)]
    for section in ("model", "training", "optimizer", "lr_scheduler", "activation_checkpoint", "compile"):
        keys = {f"{section}.{f.name}" for f in dataclasses.fields(getattr(Config(), section))}
        assert keys - rest <= fields.keys()


def test_lighthouse_urls_are_parsed_or_rejected():
    assert host_and_port("http://10.0.0.1:29510") == ("10.0.0.1", 29510)
    assert host_and_port("https://[::1]:80") == ("::1", 80)
    for wrong in ("", "localhost:29510", "ftp://h:1", "https://h", "http://:1", "http://h:x", "http://h:99999"):
        with pytest.raises(ConfigError, match="expected http://host:port"):
            host_and_port(wrong)


def test_lighthouse_address_prefers_config_over_environment(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("TORCHFT_LIGHTHOUSE", "http://env:1")
    assert lighthouse_address(FaultTolerance(lighthouse="http://config:2")) == "http://config:2"
    assert lighthouse_address(FaultTolerance()) == "http://env:1"
    monkeypatch.delenv("TORCHFT_LIGHTHOUSE")
    assert lighthouse_address(FaultTolerance()).startswith("http://localhost:")


def test_config_flag_is_extracted_from_the_arguments():
    assert take_config_file(["--a=1", "--config", "f.toml", "--b=2"]) == ("f.toml", ["--a=1", "--b=2"])
    assert take_config_file(["--config=g.toml"]) == ("g.toml", [])
    assert take_config_file(["--a=1"]) == (None, ["--a=1"])
    with pytest.raises(ConfigError, match="--config"):
        take_config_file(["--config"])


def test_default_run_directory_is_named_after_the_config():
    assert re.fullmatch(r"runs/llama-\d{8}-\d{6}", new_run_dir("configs/llama.toml"))
    file, _ = take_config_file(["--config=flow_matching"])  # a config.toml in a directory of that name
    assert new_run_dir(file, shared=True) == "runs/flow_matching"
    assert with_run_dir(Config(), "there").job.run_dir == "there"


# --- The command -----------------------------------------------------------------------------------


def test_invalid_model_sizes_are_rejected_in_one_line(tmp_path: Path, corpus: Path, capsys: pytest.CaptureFixture[str]):
    """The model validates these after torch is imported, but reports them like any other config error."""
    for setting, expected in [("flavor=9B", "did you mean 8B?"), ("dim=33", "model.dim = 33")]:
        assert cli.main(["train", f"--job.run_dir={tmp_path}", f"--data.path={corpus}", f"--model.{setting}"]) == 2
        line = capsys.readouterr().err
        assert re.fullmatch(r"outlast: [^\n]+\n", line) and expected in line


@pytest.mark.parametrize("place", ["file/run", "file"])
def test_uncreatable_run_directory_is_rejected(place: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    (tmp_path / "file").write_text("")
    assert cli.main(["train", f"--data.path={corpus()}", f"--job.run_dir={tmp_path / place}"]) == 2
    assert re.fullmatch(r"outlast: [^\n]+\n", capsys.readouterr().err)


def test_cli_without_a_command_lists_the_commands(capsys: pytest.CaptureFixture[str]):
    assert cli.main([]) == 2
    assert cli.main(["--help"]) == 0
    output = capsys.readouterr().out
    assert all(output.count(f"\n  {name} ") == 2 for name in cli.COMMANDS)
    assert cli.main(["--version"]) == 0


def test_config_reference_is_up_to_date():
    page = ROOT / "docs/reference/config.md"
    command = "python tests/support/settings_page.py docs/reference/config.md"
    assert page.read_text() == render_reference(), f"the settings have changed: run `{command}` and commit the page"


def test_demo_rejects_a_run_directory_that_is_in_use(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    for taken in (write_toml(tmp_path, ""), tmp_path):
        assert cli.main(["demo", "--run-dir", str(taken)]) == 2
        assert "isn't an empty directory" in capsys.readouterr().err


@pytest.mark.parametrize("value", ['"https://example.com/secret"', '["https://example.com/secret", 1]'])
def test_invalid_alerts_to_is_rejected_without_leaking_its_secret(value: str, tmp_path: Path) -> None:
    (file := tmp_path / "run.toml").write_text(f"[alerts]\nto = {value}\n")
    with pytest.raises(ConfigError, match=r"alerts\.to.* expected a list of strings") as raised:
        load_config(file)
    assert "example.com" not in str(raised.value)


@dataclass(frozen=True)
class CustomModel(Model):
    """A built-in section with an additional, optional setting."""

    bias: bool | None = None


@dataclass(frozen=True)
class CustomModelConfig(Config):
    """A config that extends a built-in section."""

    model: CustomModel = field(default_factory=CustomModel)


@pytest.mark.parametrize("text", ["true", "false"])
def test_an_optional_boolean_is_read_from_flags_and_from_the_stored_config(tmp_path: Path, text: str) -> None:
    config = load_config(None, [f"--model.bias={text}"], CustomModelConfig)
    assert config.model.bias is (text == "true")
    assert load_config(write_toml(tmp_path, to_toml(config)), cls=CustomModelConfig) == config


def test_the_launcher_accepts_a_hugging_face_model_in_an_extended_section() -> None:
    rebuilt = rebuild_config_class(describe_config_class(CustomModelConfig))
    args = ["--model.name=hf", "--model.path=some/model"]
    assert load_config(None, args, rebuilt).model.name == "hf"
    assert "model.dim only applies" in error_for([*args, "--model.dim=8"], cls=rebuilt)
