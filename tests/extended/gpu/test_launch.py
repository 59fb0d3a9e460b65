"""Real groups on simulated GPUs: a kill changes no bit, and outlast's streams wait for each other."""

from pathlib import Path

from forked import EXACT
from paths import PROGRAMS_DIR
from simgpu.runner import Runner

from tests.system.gpu.test_launch import TWO_GROUPS, launch


def test_removing_a_wait_stream_from_outlast_is_a_hazard(gpu: Runner, tmp_path: Path) -> None:
    """Hazards fail a test unless it takes them, as this one does. So the test above would fail without that call."""
    launch(gpu, tmp_path, PROGRAMS_DIR / "gpu_loop_without_wait.py", *TWO_GROUPS, *EXACT, "--", "in_backward")
    assert any(hazard.message.startswith("data race: aten::copy_ reads") for hazard in gpu.take_hazards())
