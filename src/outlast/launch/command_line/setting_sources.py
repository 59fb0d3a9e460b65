"""The sources of a launch's settings besides its command line: the stored run, the bucket and the launcher itself."""

from dataclasses import replace
from pathlib import Path

from outlast.config.sources.parser import Sources
from outlast.config.sources.precedence import Candidate, Decision, Origin, decide
from outlast.config.sources.setting_types import types_of
from outlast.core.run_dir.checkpoint_files import CONFIG, trained_config_file
from outlast.launch.command_line.bucket import bucket_candidates, default_run_dir
from outlast.launch.command_line.front_end import LauncherFrontEnd
from outlast.launch.command_line.launch_config import LaunchConfig
from outlast.utils.host.sockets import is_local_host

_LOCATION = types_of(LaunchConfig) | {"job.run_dir": str, "checkpoint.store": str}
"""The settings that determine the run directory."""
_SET_BY_LAUNCHER = (
    Candidate("fault_tolerance.enable", True, Origin.LAUNCHER),
    Candidate("fault_tolerance.replica_id", 0, Origin.LAUNCHER),  # `group_config` numbers the groups
)


def run_dir_of(sources: Sources) -> str:
    """Return the run directory that the sources give under either of its names, or ""."""
    given = sources.preview(_LOCATION)
    return given.get("run_dir") or given.get("job.run_dir", "")


def with_stored_run(sources: Sources) -> Sources:
    """Add the default run directory and, unless the command names a config file, the one that its run has stored."""
    given = sources.preview(_LOCATION)
    if not (run_dir := run_dir_of(sources)) and (run_dir := default_run_dir(given)):
        sources = sources.add([Candidate("run_dir", run_dir, Origin.DEFAULT)])
    if sources.file is not None or not run_dir:
        return sources
    files = [Path(run_dir) / CONFIG]
    if not given.get("bucket"):  # a checkpoint may have come from another site, with that site's ranks and devices
        files.append(trained_config_file(Path(run_dir)))
    stored = next((file for file in files if file.exists()), None)
    return replace(sources, file=str(stored), resumes=True) if stored else sources


def decide_launch(sources: Sources, front_end: LauncherFrontEnd) -> Decision:
    """Read all sources of a launch, and decide its settings and options.

    Raises:
        UserError: A setting is unknown or has the wrong type, or the bucket can't be used.
    """
    candidates = front_end.candidates(sources, types_of(LaunchConfig))
    given = decide(candidates)
    if given.get("with_others") or given.get("lighthouse") or given.get("ray") or given.get("nodes_per_group", 1) > 1:
        candidates = [each for each in candidates if not _is_address_of_other_host(each, given)]
    return decide([*candidates, *bucket_candidates(candidates, sources.file, front_end), *_SET_BY_LAUNCHER])


def _is_address_of_other_host(candidate: Candidate, given: Decision) -> bool:
    """Return whether an address that would apply is valid only for the host that has stored it."""
    if given.origin(candidate.key) is not Origin.STORED:
        return False
    if candidate.key == "fault_tolerance.host":
        return not is_local_host(candidate.value)
    return candidate.key == "fault_tolerance.lighthouse"
