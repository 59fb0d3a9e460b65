"""Config parsing and validation: TOML and flags round-trip, and invalid settings are rejected in one line."""

import dataclasses
import re
import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from outlast import cli
from outlast.config import to_toml
from outlast.trainer.config import (
    Checkpoint,
    Config,
    Data,
    FaultTolerance,
    Job,
    LRScheduler,
    Metrics,
    Model,
    Optimizer,
    Training,
    load_config,
)
from tests.system.config.test_config import outlast
from tests.unit.config.test_config import write_toml

texts = st.text(st.characters(exclude_categories=["Cs"]), max_size=12) | st.sampled_from(
    [
        "a \"quoted\" 'one'",
        "two\nlines\r\n\ttab",
        "back\\slash\\n",
        "naïve ☃ 日本 \U0001f600",
        "--x=1",
        "#",
        "\x00\x7f\x85",
    ]
)
positive = st.floats(min_value=5e-324, allow_nan=False, allow_infinity=False)
units = st.integers(1, 50)

configs = st.builds(
    Config,
    job=st.builds(Job, run_dir=texts),
    model=st.builds(Model, flavor=texts, dim=st.integers(0, 10**6), tie_embeddings=st.sampled_from(["yes", "no"])),
    data=st.builds(Data, path=texts, tokenizer=texts),
    training=st.builds(
        lambda count, **keys: Training(global_batch_size=count * keys["local_batch_size"], **keys),
        count=units,
        local_batch_size=units,
        seed=st.integers(0, 2**62),
        accumulation=st.sampled_from(["exact", "float"]),
        max_norm=st.just(0.0) | positive,
    ),
    optimizer=st.builds(Optimizer, lr=positive, beta1=st.floats(0, 1, exclude_max=True), eps=positive),
    lr_scheduler=st.builds(LRScheduler, min_lr_factor=st.floats(0, 1)),
    checkpoint=st.builds(Checkpoint, enable=st.booleans()),
    fault_tolerance=st.builds(
        FaultTolerance,
        lighthouse=texts,
        detection=st.sampled_from(["lan", "wan"]) | st.floats(0.1, 5),
        join_timeout_ms=st.none() | st.integers(1000, 10**9),
        group_size=units,
    ),
    metrics=st.builds(Metrics, enable_tensorboard=st.booleans()),
)


@given(configs)
@settings(max_examples=25, deadline=None)
def test_config_round_trips_through_toml(config: Config):
    with tempfile.TemporaryDirectory() as folder:
        assert load_config(write_toml(Path(folder), to_toml(config))) == config


@given(configs)
@settings(max_examples=15, deadline=None)
def test_config_round_trips_through_flags(config: Config):
    """Flags have the same names and types as TOML keys, in both the `--x=v` and `--x v` forms."""
    args: list[str] = []
    for section in dataclasses.fields(config):
        for key, value in dataclasses.asdict(getattr(config, section.name)).items():
            text = ",".join(value) if isinstance(value, tuple) else str(value)
            if len(args) % 2 or isinstance(value, bool) or text.startswith("--"):
                args.append(f"--{section.name}.{key}={text}")
            else:
                args += [f"--{section.name}.{key}", text]
    assert load_config(None, args) == config


@pytest.mark.parametrize(
    "args",
    [
        ["nonsense"],
        ["train", "--training.step=3"],
        ["train", "--config", "absent.toml"],
        ["train", "--training.steps=x"],
    ],
    ids=" ".join,
)
def test_command_reports_errors_in_one_line_on_stderr(args: list[str], tmp_path: Path):
    done = outlast(*args, cwd=tmp_path)
    assert done.returncode == 2
    assert re.fullmatch(r"outlast: [^\n]+\n", done.stderr)
    assert done.stdout == ""
    assert not list(tmp_path.iterdir())  # a rejected run creates no run directory


def test_help_shows_every_field_with_its_description(tmp_path: Path):
    """Every field must have a docstring, which is its help text."""
    done = outlast("train", "--help", cwd=tmp_path)
    assert (done.returncode, done.stderr) == (0, "")
    shown = " ".join(re.sub(r"[│╭╮╰╯─]", " ", done.stdout).split())
    names = ("trainer/config/sections.py", "config/settings.py", "config/fault_tolerance.py", "config/alerts.py")
    source = "".join((Path(cli.__file__).parent / name).read_text() for name in names)
    for section in dataclasses.fields(Config):
        for f in dataclasses.fields(type(getattr(Config(), section.name))):
            assert f"--{section.name}.{f.name}" in shown, f.name
            found = re.search(rf'\n    {f.name}: [^\n]*\n    """(.*?)"""', source, re.DOTALL)
            assert found, f"{f.name} has no docstring"
            assert " ".join(found[1].split()) in shown, f.name
