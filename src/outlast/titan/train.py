"""`torchrun … -m outlast.titan.train`: the drop-in for `torchtitan.train`, which takes the same arguments.

See docs/guides/torchtitan.md.
"""

import gc
import sys

from outlast.config.sources.torchtitan_args import TORCHTITAN_TRAIN
from outlast.utils.processes.safe_stdout import fast_exit

if __name__ == "__main__":
    # torchtitan's trainer turns automatic collection off too, but only after the imports, which every restart repeats.
    gc.disable()
    from outlast.script import main

    fast_exit(main(["-m", TORCHTITAN_TRAIN, "--", *sys.argv[1:]]))
