"""The options of `outlast launch --bucket`, and the settings that a site takes from the bucket."""

import dataclasses
from pathlib import Path

import pytest
from launch_options import read_script_options

from outlast.config import kept_toml, to_toml
from outlast.core.store.signed_json import sign
from outlast.errors import ConfigError
from outlast.launch.command_line.bucket import share_settings
from outlast.launch.command_line.options import LaunchOptions
from outlast.trainer.commands.launch import read_options
from outlast.trainer.config import Config, trajectory_fields

METHOD = "--fault_tolerance.semi_sync_method=diloco"


@pytest.fixture(autouse=True)
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work in an empty directory, with a token."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OUTLAST_TOKEN", "secret")


def options(*args: str, for_script: bool = False) -> LaunchOptions:
    read = read_script_options if for_script else read_options
    return read(["--lighthouse=127.0.0.1:29510", "--bucket=store/mine", *args])


def start(*args: str, run_dir: str = "first", for_script: bool = False) -> Config:
    """Share the settings of a site that starts with these arguments, and return its config."""
    site = options(METHOD, *args, for_script=for_script)
    share_settings(site.config, Path(run_dir), site.front_end)
    return site.config


def test_a_bucket_changes_the_defaults() -> None:
    Path("all.toml").write_text(to_toml(Config()))
    for args in ([], ["--config=all.toml"]):
        found = options(METHOD, *args)
        f = found.config.fault_tolerance
        assert (f.bucket, found.config.checkpoint.store) == ("store/mine", "store/mine")
        assert (f.detection, f.host, found.groups, found.run_dir) == ("wan", "127.0.0.1", 1, "runs/store-mine")
    config = options(METHOD, "--checkpoint.enable=false", "--fault_tolerance.detection=lan").config
    assert (config.checkpoint.store, config.fault_tolerance.detection) == ("", "lan")


def test_a_joining_site_takes_the_settings_of_the_run_but_not_those_of_the_first_site() -> None:
    run = ["--optimizer.lr=0.01", "--fault_tolerance.group_size=3", '--validation.prompts=["a, b"]']
    first = start(*run, "--training.threads=7", "--alerts.to=true", "--optimizer.decay_embeddings=false")
    joined = options("--metrics.log_freq=1").config
    assert trajectory_fields(joined) == trajectory_fields(first) and joined.fault_tolerance == first.fault_tolerance
    assert joined.validation.prompts == ("a, b",) and joined.checkpoint == first.checkpoint
    assert (joined.training.threads, joined.alerts.to, joined.metrics.log_freq) == (0, (), 1)


def test_a_site_resumes_from_its_run_directory() -> None:
    first = start("--fault_tolerance.group_size=3", "--fault_tolerance.detection=lan")
    Path("run").mkdir()
    Path("run/config.toml").write_text(kept_toml(first))
    resumed = read_options(["--run-dir=run", "--lighthouse=127.0.0.1:29510"])
    bucket = str(Path("store/mine").absolute())
    assert resumed.config.fault_tolerance == dataclasses.replace(first.fault_tolerance, bucket=bucket)
    assert resumed.groups == 1
    assert f"--bucket {bucket}" in resumed.resume_command(Path("run")), "a script's directory may have no config"
    moved = options("--run-dir=run", "--bucket=store/other").config
    assert Path(moved.checkpoint.store).name == Path(moved.fault_tolerance.bucket).name == "other"


@pytest.mark.parametrize(
    "key", ["job.trainer", "job.callbacks", "metrics.backends", "alerts.to", "job.run_dir", "page"]
)
def test_code_is_never_taken_from_a_bucket_even_with_the_token(key: str) -> None:
    Path("store/mine").mkdir(parents=True)
    shared = {"program": Config().job.trainer, "origin": "", "values": {key: "module:Class"}}
    Path("store/mine/settings").write_bytes(sign("secret", "settings", shared))
    with pytest.raises(ConfigError, match=f"sets {key}, which this version of outlast doesn't take"):
        options()


def test_a_script_must_be_named_at_each_site() -> None:
    start("--fault_tolerance.sync_steps=7", "--fault_tolerance.group_size=5", for_script=True)
    f = options(for_script=True).config.fault_tolerance
    assert (f.sync_steps, f.group_size) == (7, 5)
    with pytest.raises(ConfigError, match="trains with a script, but this command with the built-in trainer"):
        options()


def test_only_a_correction_or_an_allowed_change_replaces_the_settings() -> None:
    start("--training.steps=100")
    start("--training.steps=200", run_dir="second")
    assert options().config.training.steps == 100
    start("--training.steps=300")
    assert options().config.training.steps == 300
    start("--training.steps=400", "--allow-change=training.steps", run_dir="second")
    assert options().config.training.steps == 400


def test_mistakes_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match="store/mine doesn't exist or has no run to join"):
        options()
    with pytest.raises(ConfigError, match="--bucket needs --lighthouse"):
        read_options(["--bucket=store/mine", METHOD])
    start("--data.path=/no/such/corpus")
    with pytest.raises(ConfigError, match=r"doesn't exist here: copy it from .*, and pass its path as --data.path"):
        options()
    assert options("--data.path=mine").config.data.path == "mine"
    monkeypatch.setenv("OUTLAST_TOKEN", "other")
    with pytest.raises(ConfigError, match="written with another OUTLAST_TOKEN"):
        options(METHOD)


def test_a_remote_lighthouse_needs_a_token_and_should_have_tls(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Reading the options doesn't connect to the address."""
    for scheme in ("https", "http"):
        options(METHOD, f"--lighthouse={scheme}://192.0.2.1:29510")
        assert ("has no TLS" in "".join(capsys.readouterr())) == (scheme == "http")
    monkeypatch.delenv("OUTLAST_TOKEN")
    with pytest.raises(ConfigError, match="OUTLAST_TOKEN is not set"):
        options(METHOD, "--lighthouse=https://192.0.2.1:29510")
