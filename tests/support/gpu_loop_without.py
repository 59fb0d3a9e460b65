"""`gpu_loop_without.py FUNCTION METHOD KIND`: run `gpu_loop.py` as if a function of outlast didn't synchronize.

METHOD is the method of `torch.cuda.Stream` that does nothing when FUNCTION calls it.
"""

import sys
from typing import Any

import gpu_loop
import torch


def remove_call(function: str, method: str) -> None:
    original = getattr(torch.cuda.Stream, method)

    def replacement(*args: Any) -> None:
        if sys._getframe(1).f_code.co_qualname != function:
            original(*args)

    setattr(torch.cuda.Stream, method, replacement)


if __name__ == "__main__":
    remove_call(*sys.argv[1:3])
    gpu_loop.main(sys.argv[3])
