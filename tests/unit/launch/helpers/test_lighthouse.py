"""The launcher's choice of a lighthouse address."""

import pytest

from outlast.errors import ConfigError
from outlast.launch.helpers.lighthouse import choose_address


def test_launcher_manages_the_lighthouse_only_on_loopback() -> None:
    chosen = choose_address("")
    assert chosen.is_managed and chosen.url == f"http://127.0.0.1:{chosen.port}"
    assert choose_address(f"http://localhost:{chosen.port}").is_managed
    away = choose_address("http://192.0.2.1:29510")
    assert not away.is_managed and away.port == 29510
    for bad in ("127.0.0.1:29510", "http://127.0.0.1", "http://127.0.0.1:x", "ftp://a:1"):
        with pytest.raises(ConfigError, match="expected http://host:port"):
            choose_address(bad)
