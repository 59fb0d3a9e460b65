"""Compatibility with other versions of torch and Python than the pinned ones."""

import sys

from outlast.launch.replicas.forkserver import preload_modules


def test_the_fork_server_skips_modules_that_another_torch_lacks() -> None:
    preload_modules(["torch._gone_in_the_next_version", "outlast.core.events"])
    assert "outlast.core.events" in sys.modules
