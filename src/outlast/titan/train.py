"""`torchrun … -m outlast.titan.train`: the drop-in for `torchtitan.train`, which takes the same arguments.

See docs/guides/torchtitan.md.
"""

import sys

from outlast.config.torchtitan_args import TORCHTITAN_TRAIN
from outlast.script import main
from outlast.utils.safe_stdout import fast_exit

if __name__ == "__main__":
    fast_exit(main(["-m", TORCHTITAN_TRAIN, "--", *sys.argv[1:]]))
