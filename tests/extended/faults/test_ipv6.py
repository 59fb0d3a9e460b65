"""IPv6 for the lighthouse, the all-reduce, heals and the store of a group's ranks."""

from pathlib import Path
from typing import Any

import pytest
from holds import Hold
from runs import Launch

from outlast.launch.helpers.lighthouse import free_port


@pytest.mark.timing  # a rendezvous fails if a busy machine delays it
def test_an_ipv6_only_run_is_bitwise_identical(tmp_path: Path) -> None:
    port = free_port("::1")
    network: dict[str, Any] = {"fault_tolerance__host": "::1", "fault_tolerance__lighthouse": f"http://[::1]:{port}"}
    holds = [Hold(0, groups=2), Hold(7, groups=2, deaths=1)]
    run = Launch(tmp_path / "run", 2, "kill g1 at step 4", ranks=2, holds=holds, training__steps=12, **network)
    run.same_bits(training__steps=12)
    assert run.events("heal"), "the killed group healed from its peer"
    assert not [e for e in run.events("retry") if "groups connected" in e["cause"]], "no rendezvous failed"
