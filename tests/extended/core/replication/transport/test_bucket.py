"""The bucket transport: verified objects, collectives, outages, and the log of rounds."""

from typing import Any

import pytest
from remote_stores import address, bucket, server  # noqa: F401

from outlast.errors import ConfigError
from tests.unit.core.replication.transport.test_bucket import open_store


def test_a_missing_bucket_is_rejected_at_the_start(server: Any) -> None:  # noqa: F811
    with pytest.raises(ConfigError, match=r"s3://absent/run.*expected an existing bucket"):
        open_store("s3://absent/run").check_access("g0")
