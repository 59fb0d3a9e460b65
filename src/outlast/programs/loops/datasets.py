"""Describes the datasets of the loaders that a script's variables lead to. They are part of its job."""

from collections.abc import Collection, Sized
from contextlib import suppress
from typing import Any, cast

from torch.utils.data import DataLoader

from outlast.core.run_dir.job_description import DATASET, JobEntry
from outlast.programs.loops.objects import SearchScope
from outlast.programs.state.fingerprint.dataset import digest_datasets
from outlast.programs.state.tracking.program import reachable_entries

_MAX_OBJECTS = 5000
"""How many of the objects nearest to the variables are searched."""


def describe_datasets(packages: Collection[str]) -> dict[str, JobEntry]:
    """Return a job's entries for the length and the samples of each loader's dataset.

    Args:
        packages: The installed packages whose frames count as the script's.
    """
    datasets = dict[int, tuple[str, DataLoader[Any]]]()  # a wrapper has the same dataset as its loader
    for found in reachable_entries(SearchScope(packages=packages), _MAX_OBJECTS):
        if issubclass(type(found.value), DataLoader):
            datasets.setdefault(id(getattr(found.value, "dataset", None)), (f"{found.name}.dataset", found.value))
    entries = dict[str, JobEntry]()
    for name, loader in datasets.values():
        with suppress(Exception):  # a stream has no length, and a user's `__len__` may raise anything
            length = str(len(cast("Sized", loader.dataset)))
            entries[f"{DATASET}len({name})"] = JobEntry([length], length)
            digest = digest_datasets([loader])
            digest = digest.moved or digest
            # Another host may prepare the samples with other rounding, which only the check of a step can tell.
            entries[DATASET + name] = JobEntry([digest.digest + digest.attributes], needs_finished_run=True)
    return entries
