"""A config file is read by `tomllib`, and one that it can't read gets one line that names the cause."""

import gzip
import json
from pathlib import Path

import pytest

from outlast.config.sources.parser import value_in_file
from outlast.errors import ConfigError
from outlast.trainer.config import load_config

CONFIG = "[training]\r\nsteps = 7\r\n"
UNREADABLE = {
    "arrays": (b"[training]\nsteps = " + b"[" * 100_000, "nested too deeply"),
    "digits": (b"[training]\nsteps = " + b"9" * 5000, "a number is too long"),
    "hexadecimal": (b"[training]\nsteps = 0x" + b"f" * 5000, "a number is too long"),
    "utf-16": (CONFIG.encode("utf-16"), r"not UTF-8 text \(invalid byte 0xFF at position 0\); save it as"),
    "gzip": (gzip.compress(CONFIG.encode()), "save it as uncompressed UTF-8"),
}


def test_config_saved_on_windows_is_read(tmp_path: Path):
    (tmp_path / "a.toml").write_bytes(CONFIG.encode("utf-8-sig"))
    assert load_config(tmp_path / "a.toml").training.steps == 7


@pytest.mark.parametrize("name", UNREADABLE)
def test_an_unreadable_config_gets_one_short_line(tmp_path: Path, name: str):
    content, words = UNREADABLE[name]
    file = tmp_path / "a.toml"
    file.write_bytes(content)
    assert value_in_file(file, "training", "steps") is None
    with pytest.raises(ConfigError, match=words) as e:
        load_config(file)
    assert len(str(e.value)) < len(str(file)) + 200


def test_a_list_flag_that_is_nested_too_deeply_is_not_toml():
    assert load_config(None, ["--validation.prompts=" + "[" * 5000], check=False).validation.prompts == ("[" * 5000,)
    prompts = ["[" * 50, "a.b" * 50]
    assert load_config(None, [f"--validation.prompts={json.dumps(prompts)}"], check=False).validation.prompts == (
        *prompts,
    )
