"""`python hf_trainer_jobs.py DIR CASE…`: run cases of `hf_trainer.py` in one process, and on two groups with kills.

This is a separate process because transformers and TRL take five seconds to import: it imports them once for all cases,
and other tests don't pay for it. Each run has a directory, `CASE/alone` or `CASE/groups`, with its output in `out.txt`
and its exit code in `code`.
"""

import multiprocessing
import os
import sys
from pathlib import Path

import forked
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
accelerator = Accelerator(cpu=True)
model = torch.nn.Linear(6, 3)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer)
rows = torch.utils.data.TensorDataset(torch.randn(64, 6), torch.arange(64) % 3)
loader = torch.utils.data.DataLoader(rows, 4, shuffle=True)
"""
"""The definitions that the accelerate loop in the documentation assumes."""


def run_alone(directory: Path, *args: str | Path) -> int | None:
    """Run a script in one process, and return its exit code."""
    directory.mkdir(parents=True, exist_ok=True)
    code = forked.Forked([*map(str, args)], directory / "out.txt", None, os.environ, directory).wait(300.0)
    (directory / "code").write_text(str(code))
    return code


def run_on_groups(directory: Path, chaos: str, ranks: int, *args: str | Path) -> None:
    """Run a script on two groups of `ranks` ranks each."""
    directory.mkdir()
    run = ("--groups", "2", "--ranks-per-group", str(ranks), "--run-dir", "run", "--chaos", chaos)
    done = forked.outlast("launch", args[0], *run, "--", *args[1:], cwd=directory)
    (directory / "out.txt").write_text(done.stdout + done.stderr)
    (directory / "code").write_text(str(done.returncode))


def main(directory: Path, cases: list[str]) -> None:
    """Run the cases."""
    extra_modules = ["peft"] if any("lora" in case for case in cases) else []
    extra_modules += ["trl.trainer.sft_trainer"] if any("sft" in case for case in cases) else []
    imported = (*forked.PRELOAD, "outlast.hf", "transformers.models.gpt2.modeling_gpt2", *extra_modules)
    multiprocessing.get_context("forkserver").set_forkserver_preload([*imported])
    directory.mkdir(exist_ok=True)
    for case in cases:
        command, chaos, ranks = (
            (SCRIPT, *case.split("-")),
            "kill g1 at step 6; kill g0 at step 15",
            1 + ("ranks" in case),
        )
        if case == "answers":
            run_alone(directory / case, SCRIPT, "model")
            command, chaos = (EXAMPLE, directory / case / "model", "8"), "kill g1 at step 3"
        if case.startswith("accelerate"):
            loop = code_block("huggingface", "accelerator.prepare").replace("steps=1000", "steps=20")
            (script := directory / f"{case}.py").write_text(ACCELERATE_PREAMBLE + loop)
            command, chaos = (script,), "kill g1 at step 3"  # this script doesn't wait for the restart
        if case == "late_leader":
            run_alone(directory / case / "alone", *command)
        elif "steady" in case:
            run_alone(directory / case / "plain", *command, "plain")
            run_alone(directory / case / "alone", *command)
        elif run_alone(directory / case / "alone", *command) != EXIT_REFUSED:
            run_on_groups(directory / case / "groups", chaos, ranks, *command)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
