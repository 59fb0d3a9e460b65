"""Runs of the cases of `hf_trainer.py`, in one process and on two groups with kills.

Each run has a directory, `CASE/alone` or `CASE/groups`, with its output in `out.txt` and its exit code in `code`.
"""

import os
import shutil
import sys
from pathlib import Path

from cases import in_release
from filelock import FileLock
from job_server import JobServer
from manual import code_block
from paths import PROGRAMS_DIR, ROOT

from outlast.errors import EXIT_REFUSED

SCRIPT = PROGRAMS_DIR / "hf_trainer.py"
EXAMPLE = ROOT / "examples/finetune/answers.py"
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
    """Runs each case when a test first asks for it, in forks of a server that has imported transformers.

    Args:
        directory: The directory for the results, which other instances may share, even in other processes.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._server: JobServer | None = None

    def run_case(self, case: str) -> Path:
        """Run a case unless it has run already, and return its directory.

        Args:
            case: The arguments of `hf_trainer.py`, joined by hyphens. With the word `ranks` each group has two ranks,
                and with `groups` the run in one process is skipped.
        """
        directory = self._directory / case
        with FileLock(self._directory / f"{case}.lock"):
            if not (directory / "complete").exists():
                shutil.rmtree(directory, ignore_errors=True)
                directory.mkdir()
                self._run_case(case, directory)
                (directory / "complete").touch()
        return directory

    def run(self, directory: Path, *words: str | Path) -> int:
        """Run `python WORDS…` in a directory, and return the exit code."""
        if self._server is None:
            preload = ["outlast.hf", "transformers.models.gpt2.modeling_gpt2"]
            preload += in_release("peft", "trl.trainer.sft_trainer", "wandb.sdk.launch.inputs.internal")
            self._server = JobServer(sys.executable, os.environ, preload)
        directory.mkdir(exist_ok=True)
        code, output = self._server.run(directory, words)
        (directory / "out.txt").write_text(output)
        (directory / "code").write_text(str(code))
        return code

    def close(self) -> None:
        """Stop the server."""
        if self._server is not None:
            self._server.close()

    def _run_case(self, case: str, directory: Path) -> None:
        script, args, chaos = SCRIPT, case.split("-"), "kill g1 at step 6; kill g0 at step 15"
        if case == "answers":
            self.run(directory, SCRIPT, "model")
            script, args, chaos = EXAMPLE, [str(directory / "model"), "8"], "kill g1 at step 3"
        if case.startswith("accelerate"):
            loop = code_block("accelerate", "accelerator.prepare(")
            (script := directory / "loop.py").write_text(ACCELERATE_PREAMBLE + loop)
            args, chaos = [], "kill g1 at step 3"  # this script doesn't wait for the restart

        if "groups" not in args:
            code = self.run(directory / "alone", script, *args)
            if code == EXIT_REFUSED or case == "late_leader":
                return
        if "steady" in case:
            self.run(directory / "plain", script, *args, "plain")
            return
        ranks = 2 if "ranks" in case else 1
        flags = ("--groups=2", f"--ranks-per-group={ranks}", "--run-dir=run", f"--chaos={chaos}")
        self.run(directory / "groups", "-P", "-m", "outlast.cli", "launch", script, *flags, "--", *args)
