"""The batch, the seed and the threads of a script's launch: those of its run, or else those of the plain command."""

import os
import secrets
from dataclasses import replace

from outlast.config.context.placement import Local
from outlast.config.settings import with_values
from outlast.config.sources.precedence import Origin
from outlast.config.sources.script_options import MAX_SEED
from outlast.launch.command_line.options import LaunchOptions
from outlast.launch.run_directory import RunDirectory
from outlast.launch.store.stored_start import adopt_stored_start, prepare_listings
from outlast.programs.records.script_start import ScriptStart, fix_start, has_trained, read_start
from outlast.utils.host.cpu_cores import THREADS, standalone_thread_count


def begin_run(options: LaunchOptions, directory: RunDirectory) -> LaunchOptions:
    """Record what a new run begins with, or find what the run has begun with, and return the options that follow.

    Raises:
        UserError: An option differs from the run's, or the directory or the store can't be used.
    """
    if THREADS in os.environ and not options.config.training.threads:
        options = replace(
            options,
            config=with_values(options.config, {"training.threads": standalone_thread_count()}),
            origins={**options.origins, "training.threads": Origin.ENVIRONMENT},
        )
    run_dir = directory.path
    given = options.script_options
    store = options.config.checkpoint.store
    earlier = read_start(run_dir)
    new = new_start(options, _choose_seed(options, earlier))
    may_replace = not directory.has_other_users()
    if may_replace:
        prepare_listings(run_dir, store)
    if store and not has_trained(run_dir) and (may_replace or not earlier):
        new, is_stored = adopt_stored_start(run_dir, store, given, new)
        may_replace = may_replace and not is_stored
    return follow_start(options, fix_start(run_dir, given, new, may_replace=may_replace))


def _choose_seed(options: LaunchOptions, earlier: ScriptStart | None) -> int:
    """Return the default seed of a new run, given the record of an earlier launch in its directory."""
    if options.script_options.default_seed is not None:
        return options.script_options.default_seed
    if earlier:
        return earlier.default_seed
    if options.lighthouse and not options.config.checkpoint.store:
        return 0  # such hosts have no place in which to agree on a random one
    return secrets.randbelow(MAX_SEED + 1)


def new_start(options: LaunchOptions, seed: int) -> ScriptStart:
    """Return what a launch begins a new run with."""
    given = options.script_options.data_parallel
    data_parallel = given or _default_data_parallel(options)
    threads = options.config.training.threads
    start = ScriptStart(seed, data_parallel, follows_ranks=not given, threads=threads or 1, follows_script_seed=True)
    if not isinstance(options.placement, Local):
        return replace(start, shares_listings=True)
    if options.local_ranks == 1 and data_parallel == 1:
        # It has the host to itself, as under `python`. Only torch can tell what that comes to, so the rank does.
        return replace(start, threads=threads or None, gpus=None)
    return start


def _default_data_parallel(options: LaunchOptions) -> int | None:
    """Return the `--data-parallel` that gives the batch of the same script under `python` or torchrun."""
    fault_tolerance = (origin for key, origin in options.origins.items() if key.startswith("fault_tolerance."))
    if Origin.TORCHTITAN in fault_tolerance:  # a job for torchft computes the same as under torchrun
        return None
    # The ranks of a mesh count as one rank of DDP. Semi-synchronous hosts may have different numbers of ranks.
    if options.front_end.has_mesh or options.config.fault_tolerance.semi_sync_method:
        return 1
    return options.ranks


def follow_start(options: LaunchOptions, start: ScriptStart) -> LaunchOptions:
    """Return the options with the values that a run has begun with, unless the user has chosen others."""
    origins = dict(options.origins)
    values = dict[str, object]()
    if not origins.get("data_parallel", Origin.DEFAULT).is_explicit:
        origins["data_parallel"] = Origin.DEFAULT if start.follows_ranks else Origin.STORED
    if origins.get("training.accumulation", Origin.DEFAULT) is Origin.DEFAULT:
        values["training.accumulation"] = "float" if start.data_parallel else "exact"
    if not options.config.training.threads and start.threads:
        values["training.threads"] = start.threads
    ranks = options.ranks
    if start.follows_ranks and may_choose_ranks(options):
        ranks = max(ranks, start.data_parallel or 1)
        values["parallelism.data_parallel_shard_degree"] = ranks
    return replace(
        options,
        ranks=ranks,
        config=with_values(options.config, values),
        origins=origins,
        script_options=replace(
            options.script_options, data_parallel=start.data_parallel, default_seed=start.default_seed
        ),
    )


def may_choose_ranks(options: LaunchOptions) -> bool:
    """Return whether the launcher may give a group as many ranks as the script's trainer has devices."""
    keys = ("data_parallel", "ranks_per_group", "parallelism.data_parallel_shard_degree")
    is_chosen = any(options.origins.get(key, Origin.DEFAULT) is not Origin.DEFAULT for key in keys)
    is_semi_sync = bool(options.config.fault_tolerance.semi_sync_method)
    return isinstance(options.placement, Local) and not (is_chosen or is_semi_sync)
