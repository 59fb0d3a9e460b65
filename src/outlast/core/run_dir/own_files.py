"""Tells the files that outlast has written in a store or a run directory from all others. Does no I/O.

A prefix or a directory may also hold the user's files, even inside `checkpoints/` or `outputs/`. So a file counts only
if its whole path has a form that outlast writes, or if the run has recorded it as an output. When in doubt, it stays.
"""

import re
from collections.abc import Collection, Mapping
from enum import IntEnum
from typing import NamedTuple

RESTART_FILE = re.compile(r"restarts/(?P<checkpoint>\d+-\d+-\d+(?:-\d+)?)\.(?P<number>\d{1,9})")
"""Matches the path of the file that records one restart of a whole run."""
_LOG_MARKERS = "outputs/_appended/"
_TRAINING = r"(?:trainings/\d+/)?"
_ARCHIVE = r"rolled-back/\d+-[0-9a-f]{8}/"
_STEP = rf"(?:{_ARCHIVE})?checkpoints/step-\d{{8,}}/"
_CHECKPOINT = re.compile(rf"(?P<prefix>{_TRAINING}(?:{_ARCHIVE})?)checkpoints/step-(?P<step>\d+)/")
_ID = r"[0-9a-f]{8}"
_MEMBER = rf"g\d+\.{_ID}(?:-\d+)?"
_EVENTS = rf"events/(?:{_MEMBER}|launch\.[0-9a-f]+|branch(?:\.\w+)?)"
_POOL_FILES = (
    r"token|lighthouse(?:-\d+)?|place-\d+(?:\.after-[0-9a-f]+)?"
    r"|unreachable-\d+|successor-\d+|end-\d+|finished|roster/\w+|alive/launch\.[0-9a-f]+"
)
_STARTUP_FILES = (
    r"(?:start|start/output-[0-9a-f-]+|start/temporary|hash_seed)/values\.json|random_init\.safetensors|loops\.json"
    r"|starting_point/record\.json|trainer/abandoned-[\w.-]+|listings/(?:lasting|recent|older|shared-\d+)\.jsonl"
)
_IN_BOTH = (
    r"stop\.json|arguments\.json|sources\.json|next_losses\.json",
    RESTART_FILE.pattern,
    rf"logs/launch\.{_ID}(?:\.\d{{8,}})?\.log",
)


class Part(IntEnum):
    """The parts of a run, in the order in which they are deleted.

    After an interruption, nothing incomplete then looks complete, and a second attempt still recognizes the rest.
    """

    END_MARKERS = 1
    MANIFESTS = 2
    CHECKPOINTS = 3
    OUTPUTS = 4
    RECORDS = 5
    OUTPUT_INDEX = 6
    IDENTITY = 7
    EVENTS = 8


CHECKPOINT_PARTS = (Part.MANIFESTS, Part.CHECKPOINTS)
"""What a finished run needs only in order to be extended, rolled back or exported."""


class CheckpointId(NamedTuple):
    """A checkpoint. Its prefix is the directory of a later training or of rolled-back checkpoints, or ""."""

    prefix: str
    step: int


def checkpoint_of(name: str) -> CheckpointId | None:
    """Return the checkpoint in whose directory a file lies, if any."""
    match = _CHECKPOINT.match(name)
    return CheckpointId(match["prefix"], int(match["step"])) if match else None


def _compile(forms: dict[Part, tuple[str, ...]]) -> dict[Part, re.Pattern[str]]:
    return {part: re.compile(f"{_TRAINING}(?:{'|'.join(patterns)})") for part, patterns in forms.items()}


_STORE = _compile(
    {
        Part.END_MARKERS: (r"outputs/_finished/\d+",),
        Part.MANIFESTS: (rf"{_STEP}manifest\.json",),
        Part.CHECKPOINTS: (
            rf"{_STEP}[0-9a-f]{{12}}-[^/]+",
            rf"startup/(?:{_STARTUP_FILES}|default_seed|checkpoint/[0-9a-f]+)",
            r"files/versions/[0-9a-f]{32}",
        ),
        Part.OUTPUTS: (
            r"outputs/_logs/g\d+(?:\.\d+)?\.log(?:\.[0-9a-f]{8})?",
            r"outputs/_chunks/.+/\d+",
            r"outputs/_partial/[0-9a-f]{16}",
            rf"{_ARCHIVE}outputs/.+",
        ),
        Part.RECORDS: (
            *_IN_BOTH,
            r"lease/(?:holder|waiting)\.json|tracker_ids/(?:wandb|tensorboard)-[\w-]+",
            r"files/manifests/\d+-\d+(?:-end)?\.json",
            r"rollbacks/[0-9a-f]{16}\.json",
            rf"failures/launch\.{_ID}/[\w.]+\.log",
            rf"machines/(?:[0-9a-f]{{16}}/)?(?:{_POOL_FILES}|probe-[0-9a-f]{{16}})",
            r"rounds/(?:\d{8,}|access)\.[^/]+/.+",
            rf"abandoned/{_EVENTS}\.\d{{8,}}\.jsonl",
        ),
        Part.OUTPUT_INDEX: (r"output-index/(?:[0-9a-f]+-\d+\.json|withdrawn-[0-9a-f]{16})", rf"{_LOG_MARKERS}.+"),
        Part.EVENTS: (rf"{_EVENTS}\.\d{{8,}}\.jsonl",),
        Part.IDENTITY: (r"run\.json|run_id",),
    }
)
_RUN_DIR = _compile(
    {
        Part.END_MARKERS: (r"(?:after_training/)?done\.json",),
        Part.MANIFESTS: (rf"{_STEP}manifest\.json",),
        Part.CHECKPOINTS: (rf"{_STEP}(?:state\.json|config\.toml|shard-\d+-model-\d+-of-\d+\.safetensors)",),
        Part.RECORDS: (
            *_IN_BOTH,
            _STARTUP_FILES,
            r"command\.sha256|undone\.jsonl|reopened\.json|undivided_evaluation|lighthouse\.db(?:-wal|-shm)?",
            r"launch\.lock|launch(?:-[\w.-]+)?\.sock|job(?:-[\w.-]+\.[gn]\d+)?\.json",
            r"logs/(?:g\d+(?:\.\d+)?|lighthouse|template|alerts|page)\.log",
            r"events/\.sent|checkpoints/\.(?:sending|fetching)\.lock|(?:after_training|turn)/[\w.-]*lock",
            r"start/created\.jsonl|start/output-dirs/[0-9a-f]+|(?:start|main_process)/[\w.-]+/values\.json|starting_point/copy/.+",
            r"trainer/(?:facts|start)\.json|torchtitan/start\.json|data-positions/[0-9a-f]{16}-rank-\d+/shard-\d+/\d+",
            r"written/[0-9a-f]+(?:\.\w+)*\.(?:jsonl|lock|requested)",
            r"(?:after_training/|turn/)?users/[\w-]*[0-9a-f]{16}\.json",
            r"written/[0-9a-f]+\.prefetched/[0-9a-f]+",
            r"written/(?:arrival|disk|(?:manifests|kept|undone|original|elsewhere|nodes)/.+)",
            r"preparation/\w+\.lock|checkpoints/\.held/.+",
            rf"hangs/{_MEMBER}\.\d+\.json",
            rf"machines/(?:{_POOL_FILES})",
            rf"other_sites/(?:{_MEMBER}|launch\.{_ID})\.jsonl",
        ),
        Part.OUTPUT_INDEX: (r"script\.json|programs/[0-9a-f]+\.json",),
        Part.EVENTS: (rf"{_EVENTS}\.jsonl",),
        Part.IDENTITY: (r"run_id",),
    }
)

_IN_PASSING = re.compile(rf"(?:.*/)?\..*|{_TRAINING}(?:{_STEP}.*|(?:{_ARCHIVE}|starting_point/|written/).*)", re.DOTALL)
"""The hidden names under which outlast stages files in a run directory, and the directories that are wholly its own."""
_DIRECTORIES = {
    *("after_training", "checkpoints", "data-positions", "events", "hangs", "hash_seed", "logs", "machines"),
    *("main_process", "other_sites", "preparation", "programs", "restarts", "start", "torchtitan", "trainer"),
    *("trainings", "turn", "users"),
}


def is_own_path(path: str, run_dir: str) -> bool:
    """Return whether an absolute path is one that outlast uses in a run directory, if only for a moment."""
    name = path.removeprefix(f"{run_dir}/")
    return name != path and bool(_IN_PASSING.fullmatch(f"{name}/") or _match([name], _RUN_DIR))


def is_own_directory(path: str, run_dir: str) -> bool:
    """Return whether an absolute path is a directory that outlast may create in a run directory, or lies in one."""
    name = path.removeprefix(f"{run_dir}/")
    return name != path and name.partition("/")[0] in _DIRECTORIES


def parts_of_store(names: Collection[str], outputs: Collection[str], is_semi_sync: bool) -> dict[str, Part]:
    """Return the part of each file that outlast has written in a store.

    Args:
        names: The paths of all files in the store.
        outputs: The names of the outputs that the store's index lists as uploaded.
        is_semi_sync: Whether the run is semi-synchronous. Otherwise a file named `settings` is the user's.
    """
    parts = _match(names, _STORE)
    if "settings" in names and is_semi_sync:
        parts["settings"] = Part.RECORDS
    logs = {f"outputs/{name.removeprefix(_LOG_MARKERS)}" for name in names if name.startswith(_LOG_MARKERS)}
    recorded = logs | {f"outputs/{name}" for name in outputs}
    for name in names:
        is_replaced_log = re.sub(r"\.[0-9a-f]{8}$", "", name) in logs
        if name not in parts and (name in recorded or is_replaced_log):
            parts[name] = Part.OUTPUTS
    return parts


def parts_of_run_dir(names: Collection[str], is_script: bool) -> dict[str, Part]:
    """Return the part of each file that outlast has written in a run directory.

    Args:
        names: The paths of all files in the directory.
        is_script: Whether a script has trained the run. A `config.toml` there is then the user's.
    """
    parts = _match(names, _RUN_DIR)
    if "config.toml" in names and not is_script:
        parts["config.toml"] = Part.RECORDS
    return parts


def last_checkpoints(parts: Mapping[str, Part]) -> set[str]:
    """Return the files of each training's newest complete checkpoint, and those that a host needs in order to load it.

    Args:
        parts: The part of each file that outlast has written.
    """
    newest = dict[str, int]()
    for name, part in parts.items():
        if part is Part.MANIFESTS and (found := checkpoint_of(name)) and re.fullmatch(_TRAINING, found.prefix):
            newest[found.prefix] = max(newest.get(found.prefix, 0), found.step)
    folders = [f"{training}checkpoints/step-{step:08d}/" for training, step in newest.items()]
    folders += [f"{training}startup/" for training in newest]
    return {name for name, part in parts.items() if part in CHECKPOINT_PARTS and name.startswith(tuple(folders))}


def _match(names: Collection[str], forms: dict[Part, re.Pattern[str]]) -> dict[str, Part]:
    return {name: part for part, form in forms.items() for name in names if form.fullmatch(name)}
