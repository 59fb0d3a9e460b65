"""A rendezvous names the ranks that are missing."""

import pytest

from outlast.core.parallel import rendezvous
from outlast.core.parallel.rendezvous import join_rendezvous
from outlast.errors import StorageError
from outlast.launch.helpers.lighthouse import free_port
from tests.unit.utils.processes.test_rank_env import clean_env as clean_env


@pytest.mark.parametrize("rank", [0, 1])
def test_rendezvous_names_the_missing_ranks(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], rank: int
) -> None:
    """A variable left over in a notebook makes one process wait for ranks that never start."""
    port = free_port()
    for name, value in {"RANK": rank, "WORLD_SIZE": 3, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}.items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.setattr(rendezvous, "PATIENCE_S", 0.0)
    missing = "rank 0 of 3" if rank else "ranks 1-2 of 3"
    with pytest.raises(StorageError, match=f"^{missing} didn't join within"):
        join_rendezvous(rank, 3, 0.5)
    (line,) = capsys.readouterr().out.splitlines()
    assert (
        line.startswith(f"waiting for {missing}. ")
        and f"WORLD_SIZE=3, MASTER_ADDR=127.0.0.1, MASTER_PORT={port}" in line
    )
