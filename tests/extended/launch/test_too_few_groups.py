"""A launch ends if it needs a group that won't be restarted."""

from pathlib import Path

from endings import ended, start
from paths import PROGRAMS_DIR

from outlast.core.run_dir import checkpoint_files

REJECTION = """optimizer.zero_grad()
            if step == 6 and env("OUTLAST_GROUP") == "1":
                os._exit(2)"""


def test_the_survivor_saves_and_the_launch_is_rejected(tmp_path: Path) -> None:
    (host := tmp_path / "host").mkdir()
    script = (PROGRAMS_DIR / "ending_loop.py").read_text()
    (host / "train.py").write_text(script.replace("optimizer.zero_grad()", REJECTION))
    launch = start(host, "--data-parallel 2 --fault_tolerance.min_replica_size=2", has_store=False, EPOCHS=2)
    assert "g1 was rejected, which leaves 1 of the 2 groups" in ended(launch, 2)
    assert checkpoint_files.newest_step(host / "run") == 6
