"""Has the fork server of `multiprocessing` import what outlast runs in a loader's workers. Imports no torch.

Otherwise each worker would spend over a second on that, in every epoch.
"""

import functools
import importlib
import os
import pickle

from outlast.utils.processes.start_methods import FORK_SERVER, call_in_server

_MODULES = (
    "outlast.programs.data.positions.fetching",
    "outlast.programs.data.indexed_loader",
    "outlast.programs.data.streams.reader",
    "outlast.frameworks.evaluation.reader",
)


@functools.cache
def preload_for_workers() -> None:
    """Add the imports to the fork server, if that starts later."""
    call_in_server(FORK_SERVER, lambda: _import_modules)


def _import_modules() -> None:
    import numpy as np
    import torch

    for module in _MODULES:
        importlib.import_module(module)

    def read_states() -> tuple[bytes, bytes]:
        return pickle.dumps(np.random.get_state(legacy=False)), torch.get_rng_state().numpy().tobytes()

    numpy_state, torch_state = read_states()

    def reseed_unused() -> None:
        """Give a child the random seeds that it would have got by importing the libraries itself."""
        numpy_now, torch_now = read_states()
        if numpy_now == numpy_state:
            np.random.seed()
        if torch_now == torch_state:
            torch.default_generator.seed()

    os.register_at_fork(after_in_child=reseed_unused)
