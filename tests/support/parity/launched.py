"""One replica group of a program under `outlast launch`: a script, or the trainer class `LaunchedTrainer`.

The environment has the program, the folder for traces, and the place at which the victim kills itself once.
"""

import json
import os
import signal
from pathlib import Path

from outlast.config.context.launch_context import launch_context
from outlast.core.replication.protocol.division import splitting
from parity.checks import frontend_of
from parity.frontend_trainer import ProgramTrainer
from parity.programs import Program
from parity.traces import FINAL, Recorder


class KillingRecorder(Recorder):
    """Writes each step's trace to a file. The victim dies in the step after the program's `heal_step`."""

    def __init__(self, group: int) -> None:
        super().__init__()
        self.folder, self.place = Path(os.environ["PARITY_FOLDER"]), os.environ["PARITY_KILL_PLACE"]
        self.is_victim = group == int(os.environ["PARITY_VICTIM"])
        self.is_restarted = self.is_victim and (self.folder / "killed").exists()

    def draw_seed(self, step: float, first_sample: int) -> int:
        # The first microbatch may be a warm-up, and with one microbatch per step the victim may get none.
        if self.place == "microbatch" and self.states:
            self._die_once(step)
        return super().draw_seed(step, first_sample)

    def before_update(self, step: float, loss: float | None = None) -> float | None:
        self._die_once(step)
        super().before_update(step, loss)
        self._write(step)
        return loss

    def finish(self) -> None:
        super().finish()
        self._write(FINAL)

    def _die_once(self, step: float) -> None:
        if self.is_victim and not self.is_restarted and step > self.workload.program.heal_step:
            (self.folder / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def _write(self, step: float) -> None:
        name = f"{'healed' if self.is_restarted else 'original'}-{os.getpid()}-{step}.json"
        (self.folder / name).write_text(json.dumps({"step": step, "trace": self.trace(step)}))


def load_program() -> Program:
    """Return the program in the environment, and fix its shares, which the two groups split whenever they can."""
    program = Program.from_json(os.environ["PARITY_PROGRAM"])
    launch_context.shares = (program.shares, 1)
    splitting.transfer_us = lambda *_: 0.0  # these microbatches are too short to pay for a piece
    return program


class LaunchedTrainer(ProgramTrainer):
    """Trains the program in the environment."""

    def open_data(self) -> None:
        cls = type(self)
        cls.program = load_program()
        cls.recorder = KillingRecorder(self.config.fault_tolerance.replica_id)
        super().open_data()


if __name__ == "__main__":
    assert launch_context.is_launched
    program = load_program()
    frontend_of(program).train(program, KillingRecorder(launch_context.group), Path("unused"))
