"""`gpu_loop.py`, as if outlast's `side_stream` didn't call `wait_stream`."""

import sys

import gpu_loop
import torch

from outlast.core.parallel.devices import side_stream


def wait_stream(self: torch.cuda.Stream, other: torch.cuda.Stream, original=torch.cuda.Stream.wait_stream) -> None:
    if sys._getframe(1).f_code is not side_stream.__code__:
        original(self, other)


if __name__ == "__main__":
    torch.cuda.Stream.wait_stream = wait_stream
    gpu_loop.main(sys.argv[1])
