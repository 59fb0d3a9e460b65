"""Hosts are compared only by the entries that several of them have."""

from outlast.core.gradients.numerics.host_description import gpu_differences


def test_only_entries_that_several_hosts_have_are_compared() -> None:
    assert gpu_differences([{"GPU": "a", "triton": "3"}, {"GPU": "a"}, None, "text", {"other": []}]) == ""
    found = gpu_differences([{"GPU": "a", "triton": "3"}, {"GPU": "b", "triton": "4"}, {"GPU": "a"}])
    assert found == "GPU (a vs. b) and triton (3 vs. 4)"
