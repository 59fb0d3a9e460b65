"""The profiler skips other groups, and rejects a first step after the end."""

from pathlib import Path

import pytest
from tiny_runs import tiny_config, trained

from outlast.errors import ConfigError


def test_other_groups_are_not_traced_and_a_first_step_after_the_end_is_rejected(tmp_path: Path):
    trained(tiny_config(tmp_path, profiling={"enable": True, "first_step": 3, "group": 1}))
    assert not (tmp_path / "profile").exists()
    with pytest.raises(ConfigError, match=r"profiling.first_step = 7 is after the last step"):
        tiny_config(tmp_path, profiling={"enable": True, "first_step": 7})
