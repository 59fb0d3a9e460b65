"""Each batch of a Lightning epoch is in exactly one step."""

import pytest

from outlast.frameworks.epochs import EpochLayout


@pytest.mark.parametrize("length, units, first", [(27, 4, 0), (10, 4, 5), (3, 8, 0), (8, 4, 2)])
def test_each_batch_of_an_epoch_is_in_one_step(length: int, units: int, first: int) -> None:
    epochs = EpochLayout(length, units, first)
    places = list[tuple[int, int]]()
    for unit in range(6 * epochs.steps * units):
        step = unit // units + 1
        if (found := epochs.batch(unit)) is not None:
            epoch, of_step = epochs.locate(step)
            assert found[0] == epoch and found[1] in of_step
            places.append(found)
    all_batches = [(epoch, place) for epoch in range(20) for place in range(length)]
    begin = all_batches.index(places[0])
    assert places == all_batches[begin : begin + len(places)]
