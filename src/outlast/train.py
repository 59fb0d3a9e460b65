"""`python -m outlast.train` for torchrun: one rank of the built-in trainer."""

import sys

from outlast.trainer.commands.train import train_command
from outlast.utils.processes.entry_point import run_command
from outlast.utils.processes.safe_stdout import fast_exit

if __name__ == "__main__":
    fast_exit(run_command(train_command, sys.argv[1:]))
