"""A few entries of the libraries' catalogs survive a restart. `support/catalog/` has the rule."""

import os
from pathlib import Path

from forked import FRAMEWORKS, Forked

SWEEP_TIMEOUT_S = 7200.0
"""The limit for the 200 entries of the largest kind. Each run has a shorter one."""
COMMON = ("causal/qwen3_moe", "vision-language/llava", "adapter/LORA", "trainer/DPOTrainer", "callback/EarlyStopping")


def sweep(directory: Path, *args: str) -> str:
    """Do what `scripts/catalog ARGS…` does, check that no entry fails, and return the output."""
    out, words = directory / "out.txt", ["-m", "catalog", f"--directory={directory}", *args]
    code = Forked(words, out, None, os.environ, directory, server=FRAMEWORKS).wait(SWEEP_TIMEOUT_S)
    assert code == 0, out.read_text()
    return out.read_text()


def test_common_entries_survive_a_restart(tmp_path: Path) -> None:
    assert sweep(tmp_path, "--heal=none", *COMMON).count(": survives") == len(COMMON)
