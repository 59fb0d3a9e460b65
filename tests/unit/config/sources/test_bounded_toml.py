"""Bounded TOML parsing agrees with `tomllib` within its limits, and a config beyond them gets one line."""

import gzip
import json
import random
import tomllib
from pathlib import Path

import pytest

from outlast.config.sources import bounded_toml
from outlast.config.sources.parser import value_in_file
from outlast.errors import ConfigError
from outlast.trainer.config import load_config
from outlast.utils.files.bounded_json import LimitError

TOO_DEEP = "[" * 17 + "]" * 17


def test_strings_and_comments_neither_count_toward_the_limits_nor_hide_what_follows():
    rng, num_valid = random.Random(0), 0
    pieces = ['"', "'", "\\", "\\\\", '\\"', "#", "\n", "[" * 20, "." * 20, "]", "x"]
    for _ in range(4000):
        quote = rng.choice(['"', "'", '"""', "'''"])
        body = "".join(rng.choices(pieces, k=rng.randrange(5)))
        start = rng.choice([f"a = [{quote}{body}{quote}, ", f"a = [ # {body}\n"])
        try:
            expected = tomllib.loads(start + "1]")
        except tomllib.TOMLDecodeError:
            continue
        if len(expected["a"]) and expected["a"][-1] == 1:
            num_valid += 1
            assert bounded_toml.loads(start + "1]") == expected
            with pytest.raises(LimitError):
                bounded_toml.loads(f"{start}{TOO_DEEP}]")
    assert num_valid > 1000


EXTREME = {
    "levels of nesting": b"[training]\nsteps = " + b"[" * 100_000,
    "number of 5,000": b"[training]\nsteps = " + b"9" * 5000,
    "number of 5,002": b"[training]\nsteps = 0x" + b"f" * 5000,
    "dotted key": b"'a'." * 5000 + b"a = 1",
    "1,048,576 characters": gzip.compress(b"\n" * (2 << 20)),
}


@pytest.mark.parametrize("words", EXTREME)
def test_an_extreme_config_gets_one_short_line(tmp_path: Path, words: str):
    (file := tmp_path / "a.toml").write_bytes(EXTREME[words])
    assert value_in_file(file, "training", "steps") is None
    with pytest.raises(ConfigError, match=words) as e:
        load_config(file)
    assert len(str(e.value)) < len(str(file)) + 200


def test_a_list_flag_that_exceeds_a_limit_is_not_toml():
    assert load_config(None, ["--validation.prompts=" + "[" * 5000], check=False).validation.prompts == ("[" * 5000,)
    prompts = ["[" * 50, "a.b" * 50]
    assert load_config(None, [f"--validation.prompts={json.dumps(prompts)}"], check=False).validation.prompts == (
        *prompts,
    )
