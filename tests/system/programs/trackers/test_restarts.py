"""A kill leaves no trace in a script's TensorBoard, or in its temporary directory. `tests/extended` has the rest."""

from pathlib import Path

from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from outlast.errors import EXIT_OK
from tests.system.programs.loops.test_launch import launch, write

SCRIPT = """
import tempfile
from torch.utils.tensorboard import SummaryWriter

writer = SummaryWriter()
writer.add_scalar("loss", 9.0, 0)
with tempfile.TemporaryDirectory() as directory:
    assert not os.listdir(directory)
    for step, x in enumerate(loader, 1):
        update(x)
        writer.add_scalar("loss", 1.0, step)
        if step in (2, 5):
            torch.save(torch.load(f"{directory}/best.pt") + [5] if step == 5 else [2], f"{directory}/best.pt")
        if step == 6 and os.system("rm ../kill 2>/dev/null") == 0:
            writer.flush()
            os.kill(os.getpid(), signal.SIGKILL)
    assert torch.load(f"{directory}/best.pt") == [2, 5]
writer.close()
"""


def test_each_step_is_logged_once_and_a_temporary_model_is_found(tmp_path: Path) -> None:
    write(tmp_path, SCRIPT)
    (tmp_path / "kill").touch()
    code, out = launch(tmp_path)
    assert code == EXIT_OK and "1 restart;" in out and "warning" not in out, out
    (directory,) = tmp_path.glob("host/runs/*")
    assert [event.step for event in EventAccumulator(str(directory)).Reload().Scalars("loss")] == [*range(7)]
