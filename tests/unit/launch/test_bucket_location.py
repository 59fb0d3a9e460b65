"""Whether a resumed run has moved to another bucket."""

from pathlib import Path

import pytest

from outlast.launch.bucket import with_bucket_settings
from outlast.launch.script import ScriptFrontEnd


@pytest.mark.parametrize(("bucket", "moves"), [("~/bucket", False), ("~/other", True)])
def test_a_bucket_in_the_home_directory_is_compared_by_its_absolute_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bucket: str, moves: bool
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    stored, config = tmp_path / "bucket", tmp_path / "config.toml"
    config.write_text(
        f'[checkpoint]\nstore = "{stored}"\n[fault_tolerance]\nbucket = "{stored}"\nsemi_sync_method = "diloco"\n'
    )
    args = [f"--bucket={bucket}", "--lighthouse=127.0.0.1:1"]
    settings = with_bucket_settings(str(config), args, resumes=True, front_end=ScriptFrontEnd())
    assert (f"--checkpoint.store={bucket}" in settings) == moves
