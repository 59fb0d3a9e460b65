"""The options that `survive` forwards to `outlast.run`."""

from outlast.frameworks.run_options import normalize_options


def test_a_single_allowed_change_becomes_a_list() -> None:
    assert normalize_options({"allow_change": "steps", "recheck": 0.5}) == {"allow_change": ["steps"], "recheck": 0.5}
    assert normalize_options({"allow_change": ["steps", "seed"]}) == {"allow_change": ["steps", "seed"]}
