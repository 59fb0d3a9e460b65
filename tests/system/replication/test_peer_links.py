"""A group's connections to its peers follow its settings."""

from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest
import torch
from listeners import TIMEOUTS, connect_all, treat_loopback_as_a_network

from outlast.config.fault_tolerance import FaultToleranceSettings
from outlast.replication.peer_links import _open_network
from outlast.replication.transport.cross_group import CrossGroupTransport


@pytest.mark.parametrize("encrypt", [False, True])
def test_data_between_hosts_is_encrypted_unless_that_is_off(encrypt: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTLAST_TOKEN", "0123456789abcdef")
    treat_loopback_as_a_network(monkeypatch)
    config = SimpleNamespace(fault_tolerance=FaultToleranceSettings(host="127.0.0.1", encrypt=encrypt))
    engine = SimpleNamespace(config=config, ranks=SimpleNamespace(rank=0))
    with ExitStack() as stack:
        networks = [stack.enter_context(closing(_open_network(engine, name))) for name in ("g0:a", "g1:a")]
        first, second = (stack.enter_context(closing(CrossGroupTransport(each, TIMEOUTS))) for each in networks)
        connect_all([first, second])
        sent, received, nothing = torch.arange(8.0), torch.zeros(8), torch.empty(0)
        waits = [first.swap([nothing, sent], [nothing] * 2, 60), second.swap([nothing] * 2, [received, nothing], 60)]
        for wait in waits:
            wait()
        assert torch.equal(received, sent)
        assert {stream.is_encrypted for stream in second._group.incoming.values()} == {encrypt}
