"""Runs of the cases of `hf_trainer.py`, in one process and on two groups with kills.

Each run has a directory, `CASE/alone` or `CASE/groups`, with its output in `out.txt` and its exit code in `code`.
"""

from functools import partial
from pathlib import Path

from forked import EXACT, FRAMEWORKS, OUTLAST
from holds import Hold, hold_env
from manual import code_block
from paths import PROGRAMS_DIR, ROOT
from shared_session import shared_directory

from outlast.errors import EXIT_REFUSED

SCRIPT = PROGRAMS_DIR / "hf_trainer.py"
EXAMPLE = ROOT / "examples/finetune/answers.py"
HELD_STEPS = (0, 9, 18)
"""The steps after which a case waits for both groups: at its start, and after each of its two kills."""
MEAN_LOSS_CASES = ("masked", "t5", "classified")
"""The cases whose losses a launch adds up, as transformers does, while `survive` under plain `python` averages them."""
ACCELERATE_PREAMBLE = """\
import outlast
import torch
import torch.nn.functional as F
from accelerate import Accelerator

torch.manual_seed(1)
EPOCHS = 10
accelerator = Accelerator(cpu=True, gradient_accumulation_steps=8)
model = torch.nn.Linear(6, 3)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
rows = torch.utils.data.TensorDataset(torch.randn(64, 6), torch.randn(64, 3))
loader = torch.utils.data.DataLoader(rows, 4, shuffle=True)
"""
"""The definitions that the accelerate loop in the documentation assumes."""


class TrainerJobs:
    """Runs each case when a test first asks for it, in forks of a server that has imported transformers."""

    def run_case(self, case: str) -> Path:
        """Run a case unless any worker has run it, and return its directory.

        Args:
            case: The arguments of `hf_trainer.py`, joined by hyphens. With the word `ranks` each group has two ranks,
                and with `groups` the run in one process is skipped.
        """
        return shared_directory("hf-trainer", case, partial(self._run_case, case))

    def run(self, directory: Path, *words: str | Path) -> int:
        """Run `python WORDS…` in a directory, and return the exit code."""
        return FRAMEWORKS.record(directory, words)

    def _run_case(self, case: str, directory: Path) -> None:
        script, args, chaos = SCRIPT, case.split("-"), "kill g1 at step 6; kill g0 at step 15"
        holds = [Hold(step, groups=2, deaths=deaths) for deaths, step in enumerate(HELD_STEPS)]
        if case == "answers":
            self.run(directory, SCRIPT, "model")
            script, args, chaos = EXAMPLE, [str(directory / "model"), "8"], "kill g1 at step 3"
        if case.startswith("accelerate"):
            loop = code_block("huggingface", "accelerator.prepare(")
            (script := directory / "loop.py").write_text(ACCELERATE_PREAMBLE + loop)
            args, chaos = [], "kill g1 at step 3"
        if script != SCRIPT:
            holds = [Hold(6, groups=2, deaths=1)]

        if "groups" not in args:
            command = [script]
            if script == EXAMPLE or case in MEAN_LOSS_CASES:  # the example doesn't call `survive`
                command = [*OUTLAST, "launch", script, "--groups=1", *EXACT, "--run-dir=run", "--"]
            code = self.run(directory / "alone", *command, *args)
            if code == EXIT_REFUSED or case == "late_leader":
                return
        if "steady" in case:
            self.run(directory / "plain", script, *args, "plain")
            return
        ranks = 2 if "ranks" in case else 1
        flags = ("--groups=2", *EXACT, f"--ranks-per-group={ranks}", "--run-dir=run", f"--chaos={chaos}")
        FRAMEWORKS.record(directory / "groups", [*OUTLAST, "launch", script, *flags, "--", *args], **hold_env(*holds))
