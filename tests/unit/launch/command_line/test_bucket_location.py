"""Whether a resumed run has moved to another bucket."""

from pathlib import Path

import pytest
from launch_options import read_script_options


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
    store = read_script_options([*args, f"--run-dir={tmp_path}"]).config.checkpoint.store
    assert store == (bucket if moves else str(stored))
