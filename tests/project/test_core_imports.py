"""The engine and everything below it know nothing of the built-in language-model trainer."""

import subprocess
import sys

TRAINER = ("models", "training", "trainer", "data.sampler", "data.corpus", "data.remote_cache", "data.tokenizer")


def test_a_replicated_custom_loop_imports_nothing_of_the_builtin_trainer() -> None:
    core = "outlast.api.run, outlast.replication.coordinator, outlast.checkpoint.download"
    code = f"import sys, {core}; print(*sys.modules)"
    imported = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=120)
    assert not {f"outlast.{name}" for name in TRAINER} & set(imported.stdout.split())
