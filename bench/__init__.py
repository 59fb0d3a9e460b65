"""The benchmarks. Run one with `python -m bench NAME`; README.md lists them."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
"""The root of the clone."""
SMALL_LLAMA = ROOT / "bench" / "common" / "small_llama.toml"
"""The config from which several benchmarks of the built-in trainer start."""
