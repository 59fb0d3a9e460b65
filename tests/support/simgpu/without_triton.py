"""Makes TRL compute its losses with torch's operators. The CUDA build brings Triton, whose kernels need a real GPU.

Triton itself stays importable, because torchtitan needs it.
"""


def install() -> None:
    """Replace the function with which TRL looks for Triton."""
    from transformers import utils

    utils.is_triton_available = lambda min_version="": False
