"""`outlast demo` passes its own checks."""

from pathlib import Path

from runs import Shell


def test_the_demo_passes_on_a_machine_without_a_prepared_corpus(tmp_path: Path) -> None:
    demo = Shell(tmp_path / "out.txt", "outlast demo", tmp_path, {"OUTLAST_CACHE": str(tmp_path / "cache")}, anew=True)
    assert demo.end(timeout_s=500) == 0 and "Bitwise identical." in demo.output(), demo.output()
