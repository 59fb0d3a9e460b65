"""Comparing an experiment with the run in a directory, before `outlast.run` is called."""

from collections.abc import Callable, Collection
from functools import cache, partial
from pathlib import Path
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from outlast.config.context.launch_context import launch_context
from outlast.config.settings import with_values
from outlast.config.store_urls import training_location
from outlast.core.parallel.shards import is_sharded
from outlast.core.run_dir import checkpoint_files
from outlast.core.run_dir.run_identity import INITIAL_STATE, differences, is_allowed, rehashed_like
from outlast.programs.api.resume.adopted_entries import stored_fingerprint
from outlast.programs.api.resume.unseeded_resume import UnseededResume
from outlast.programs.state.fingerprint.custom_loop import HOST_ENTRIES, experiment_fingerprint
from outlast.programs.state.fingerprint.harmless_changes import adopted, harmless_differences
from outlast.programs.state.fingerprint.random_init import RandomInit
from outlast.programs.state.front_end import INTEGRATION


class Experiment:
    """The fingerprint that `outlast.run` would have with these arguments, used to find a matching run to resume.

    If the model is sharded, all ranks must construct this object together.
    """

    def __init__(
        self,
        model: nn.Module,
        *others: Any,
        steps: int,
        microbatches: int = 1,
        seed: int = 0,
        exact: bool | None = None,
        allow_change: Collection[str] = (),
        **_: Any,
    ) -> None:
        decision = launch_context.decide_training({"steps": steps, "exact": exact, "allow_change": allow_change})
        config = with_values(launch_context.config, decision.values)
        model = model.module if isinstance(model, DistributedDataParallel) else model
        make = partial(experiment_fingerprint, config, microbatches, seed, model, others)
        self._fingerprint = make()
        self._rehashed = cache(make)
        for on_gpu in (False, True) if is_sharded(model) else ():  # a single rank may call `differences`
            self._rehashed(on_gpu)
        self._random_init = None if UnseededResume.has_run else RandomInit.of(model, others, INTEGRATION.hashes_data)
        self._allowed = {*config.checkpoint.allow_change, *HOST_ENTRIES}

    def differences(self, run_dir: str | Path) -> dict[str, list[Any]] | None:
        """Return name -> [stored value, this value] for the settings in which a directory's run differs.

        The result is empty for the same experiment, and None if no run has started there. Changes that `allow_change`
        permits don't count, nor do the versions of outlast and torch or the number of threads.
        """
        if (stored := stored_fingerprint(Path(run_dir))) is None:
            return None
        current = rehashed_like(stored, self._fingerprint, self._rehashed)
        is_finished = bool(checkpoint_files.done_marker(run_dir))
        if not is_finished:  # otherwise this may be the next experiment of a sweep, which loses nothing in a new run
            current = adopted(stored, current, harmless_differences(stored, current))
        found = differences(stored, current)
        # Running an unseeded script again resumes its unfinished run, but repeats a finished one with other weights.
        may_resume = INITIAL_STATE in found and not is_finished
        if may_resume and self._random_init and self._random_init.matches(Path(run_dir), stored):
            del found[INITIAL_STATE]
        return {key: values for key, values in found.items() if not is_allowed(key, self._allowed)}


def skip_finished_runs(first: Path, options: dict[str, Any], differences_in: Callable[[Path], object]) -> Path:
    """Return the run directory of a trainer that may share its output directory with this process's earlier ones.

    Only a run that this process has passed through is skipped, so a changed script is still rejected.

    Args:
        first: The first run directory in the output directory.
        options: The arguments of `outlast.run`. Their `store` is changed to that of the returned run.
        differences_in: Returns how a directory's run differs from this one, as `Experiment.differences` does.
    """
    number = 1
    run_dir = first
    while not launch_context.is_launched and run_dir.resolve() in launch_context.finished_dirs:
        following = Path(training_location(first, number + 1))
        is_longer = checkpoint_files.newest_unverified_step(run_dir) > options["steps"] and "load_step" not in options
        if not (is_longer or differences_in(run_dir) or differences_in(following) == {}):
            break
        number += 1
        run_dir = following
    if number > 1:
        options["store"] = training_location(options.get("store", ""), number)
    return run_dir
