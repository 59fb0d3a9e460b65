"""Hosts behind NAT for the tests. `bench/common/rented_hosts.py` describes their links, ports and faults."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Self

import pytest
from hosts import Machines
from runs import end_all

from bench.common.netns import NamespaceError
from bench.common.rented_hosts import RentedHosts


class NatHosts(RentedHosts, Machines):
    """Rented hosts that can be used wherever a test takes `Machines`."""

    @contextmanager
    def made(self) -> Iterator[Self]:
        """Create the network or skip the test, and remove it and its processes afterwards."""
        with ExitStack() as cleanup:
            try:
                cleanup.enter_context(self.created())
            except NamespaceError as e:
                pytest.skip(f"network namespaces can't be created here: {e}")
            cleanup.callback(end_all)
            yield self
