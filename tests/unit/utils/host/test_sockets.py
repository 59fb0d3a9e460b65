"""Listening on given ports."""

import pytest

from outlast.errors import ConfigError
from outlast.utils.host import sockets


def test_listen_skips_ports_in_use_and_names_the_setting_if_none_is_free() -> None:
    with sockets.listen("127.0.0.1") as used:
        with sockets.listen("127.0.0.1") as released:
            ports = [used.getsockname()[1], released.getsockname()[1]]
        with sockets.listen("127.0.0.1", ports) as found, pytest.raises(ConfigError, match="port_range"):
            assert found.getsockname()[1] == ports[1]
            sockets.listen("127.0.0.1", ports)
