"""The last blocks stay gathered as far as they fit."""

import pytest

from outlast.trainer.config import Parallelism
from outlast.trainer.parallelize import reshard_flags


@pytest.mark.parametrize(("reshard", "mb", "again"), [(True, 0, 3), (True, 20, 2), (True, 64, 0), (False, 0, 0)])
def test_the_last_blocks_stay_gathered_as_far_as_they_fit(reshard: bool, mb: int, again: int) -> None:
    config = Parallelism(reshard_after_forward=reshard, keep_gathered_mb=mb)
    assert reshard_flags([10 << 20] * 4, config) == [True] * again + [False] * (4 - again)
