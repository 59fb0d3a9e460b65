"""Hosts whose hardware may differ compare their batches without the rounding."""

import pytest
import torch

from outlast.core.events.rollback_log import Rollback
from outlast.core.run_dir.rollback import load_step_key
from outlast.core.run_dir.run_identity import (
    MIXED_HARDWARE,
    ROUNDED_BATCHES,
    SEMI_SYNC_METHOD,
    differences,
    shared_entries,
)
from outlast.programs.state.fingerprint.entries import FingerprintEntries

MODES = [{MIXED_HARDWARE: True}, {SEMI_SYNC_METHOD: "diloco"}]


def fingerprint(seed, settings, dtype=torch.float32, as_array=False):
    """Return the fingerprint of a run whose batches are spectra, computed in the precision `dtype`."""
    signal = torch.randn(4, 256, generator=torch.Generator().manual_seed(seed))
    spectra = torch.fft.rfft(signal.to(dtype)).abs().float()
    return {"units": 1, **settings, **FingerprintEntries({"data": spectra.numpy() if as_array else spectra}).entries}


@pytest.mark.parametrize("as_array", [False, True])
@pytest.mark.parametrize("settings", MODES)
def test_rounding_is_no_difference_but_other_data_is(settings, as_array):
    for seed in range(50):
        first, other = (fingerprint(each, settings, as_array=as_array) for each in (seed, seed + 1))
        rounded = fingerprint(seed, settings, torch.float64, as_array)
        assert not differences(first, rounded) and shared_entries(first) == shared_entries(rounded)
        assert [*differences(first, other)] == ["data"] and shared_entries(first) != shared_entries(other)


def test_equal_hardware_needs_equal_bits():
    first, rounded = fingerprint(0, {}), fingerprint(0, {}, torch.float64)
    assert [*differences(first, rounded)] == ["data"] and shared_entries(first) != shared_entries(rounded)


@pytest.mark.parametrize("settings", [{}, *MODES])
def test_a_stored_run_without_the_rounded_hash_resumes_and_is_not_rolled_back_again(settings):
    current = fingerprint(0, settings)
    stored = {key: value for key, value in current.items() if key != ROUNDED_BATCHES}
    assert not differences(stored, current) and [*differences(stored, fingerprint(1, settings))] == ["data"]
    assert load_step_key(3, current, [Rollback(load_step_key(3, stored, []), 3)]) is None


@pytest.mark.parametrize("settings", MODES)
def test_other_hardware_does_not_repeat_a_rollback(settings):
    applied = Rollback(load_step_key(3, fingerprint(0, settings), []), 3)
    assert load_step_key(3, fingerprint(0, settings, torch.float64), [applied]) is None
