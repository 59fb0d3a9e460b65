"""Directories of the repository."""

from pathlib import Path

SUPPORT = Path(__file__).resolve().parent
ROOT = SUPPORT.parents[1]
PROGRAMS_DIR = ROOT / "tests/programs"
DATA_DIR = ROOT / "tests/data"
