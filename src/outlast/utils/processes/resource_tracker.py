"""Lets the resource tracker of `multiprocessing` clean up after a rank that was killed. Imports no torch."""

import atexit
import os
import shutil
import warnings


def outlive_rank(temporary_dir: str | None) -> None:
    """Make this process, a resource tracker, survive the kill of its rank's process group.

    It exits once the rank's other processes have, after removing their semaphores, which would stay in /dev/shm.

    Args:
        temporary_dir: The directory with the rank's sockets, to be removed too.
    """
    os.setpgid(0, 0)
    warnings.filterwarnings("ignore", "resource_tracker: There appear to be")  # a killed rank can't avoid the leak
    if temporary_dir:
        atexit.register(shutil.rmtree, temporary_dir, ignore_errors=True)
