"""The device for test programs that run both on the CPU and with `--simulated-gpu`. Imports no torch."""

from simgpu.import_hook import is_installed

DEVICE = "cuda" if is_installed() else "cpu"
