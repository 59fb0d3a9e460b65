"""Generators of datasets, collate functions and samplers give the same batch in any process and in any order."""

import pytest
from cases import by_check

from tests.unit.programs.data.test_private_generators import KINDS, build, read


@pytest.mark.parametrize("kind", by_check(["numpy"], full=KINDS))
def test_a_batch_does_not_depend_on_the_worker(kind: str) -> None:
    make = KINDS[kind]
    assert read(build("first use", make, 1, 2), (2, 0, 1)) == read(build("first use", make, 1), (0, 1, 2))
    assert read(build("worker", make, 3, 1), (2, 0, 1)) == read(build("transform", make, 3), (0, 1, 2))
