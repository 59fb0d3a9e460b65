"""The fingerprint entries of a Lightning experiment, and the choice of its run directory and starting point."""

import contextlib
import inspect
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache, partial
from pathlib import Path
from types import CodeType
from typing import Any

from outlast.config.context.training_context import TrainingContext
from outlast.core.run_dir import checkpoint_files
from outlast.core.run_dir.run_identity import LIGHTNING_LOOP, describe_differences
from outlast.errors import ConfigError, exit_on_user_error
from outlast.frameworks.ddp_sampling import DdpSampling
from outlast.frameworks.resume_check import Experiment, skip_finished_runs
from outlast.frameworks.starting_checkpoint import starting_checkpoint
from outlast.frameworks.starting_point import run_dir_in
from outlast.lightning.attributes import stateful_callbacks
from outlast.lightning.data.training_data import TrainingData
from outlast.lightning.hooks import inherits, is_builtin
from outlast.lightning.ranks.rank_strategy import has_rank_loop
from outlast.programs.api.resume.adopted_entries import stored_fingerprint
from outlast.programs.state.fingerprint.dataset import digest_datasets
from outlast.programs.state.fingerprint.defaults import SettingsOf
from outlast.programs.state.fingerprint.entries import FingerprintEntries
from outlast.programs.state.fingerprint.hyperparameters import module_entries, settings_entries, short_hash
from outlast.utils.files import bounded_json
from outlast.utils.files.atomic_fs import write_atomic
from outlast.utils.messages.credentials import HIDDEN
from outlast.utils.messages.log import logger

PROGRAM_FILE = "program.json"
"""The file in a run directory that records the callbacks and the code with which the run was last trained."""

_TRAINER_SETTINGS = ("precision", "gradient_clip_val", "gradient_clip_algorithm", "overfit_batches")
_STOP_SETTINGS = ("min_epochs", "min_steps", "val_check_interval", "check_val_every_n_epoch", "limit_val_batches")
_LOADER_SETTINGS = ("batch_size", "drop_last", "sampler")
_PRIVATE_SETTINGS = ("_swa_epoch_start", "_swa_lrs", "_annealing_epochs", "_annealing_strategy", "_use_buffers")


def fingerprint_entries(trainer: Any, data: TrainingData) -> FingerprintEntries:
    """Return the hyperparameters, trainer settings and model and data hashes that a resumed run must match."""
    module = trainer.lightning_module
    datamodule = trainer.datamodule
    loader = data.loader
    data_settings = {**_public(datamodule, int | float | str), **datamodule.hparams} if datamodule else {}
    settings = {
        "hparams": SettingsOf(module, module.hparams) if isinstance(module.hparams, Mapping) else module.hparams,
        "module": _public(module, Mapping),
        "datamodule": SettingsOf(datamodule, data_settings, _public(datamodule, object) if datamodule else ()),
        "trainer": {name: getattr(trainer, name) for name in _TRAINER_SETTINGS},
        "loader": {name: getattr(loader, name, None) for name in _LOADER_SETTINGS},
        "batches in an epoch": data.length if data.source.is_indexed else str(trainer.num_training_batches),
        "scheduler intervals": [f"{c.frequency} {c.interval}" for c in trainer.lr_scheduler_configs],
        **data.sampling.settings,
        **({LIGHTNING_LOOP: "that of rank 0"} if has_rank_loop(trainer) else {}),
    }
    dataset = digest_datasets(data.loaders)
    first_batch = data.first_batch() if data.source.available(0, 0, 1) else None
    return FingerprintEntries({"the module": module, "the first batch": first_batch}, settings, dataset)


def attribute_entries(trainer: Any) -> dict[str, str]:
    """Return those of the fingerprint's entries that a hook can change by assigning an attribute."""
    module = trainer.lightning_module
    datamodule = trainer.datamodule
    entries = module_entries([module]) | settings_entries("module", _public(module, Mapping))
    return entries | settings_entries("datamodule", _public(datamodule, int | float | str) if datamodule else {})


def sampling_of(trainer: Any, context: TrainingContext) -> DdpSampling:
    """Return whether a trainer's run reads the batches of DDP's ranks."""
    return DdpSampling.of_run(context.run_dir or run_dir_in(Path(trainer.default_root_dir)), context)


def _public(owner: Any, kinds: Any) -> dict[str, Any]:
    """Return the public attributes that have one of the given types or are configuration objects."""
    members = {name: value for name, value in vars(owner).items() if not name.startswith("_")}
    return {
        name: value
        for name, value in members.items()
        if isinstance(value, kinds) or hasattr(value, "__dataclass_fields__") or inherits(value, ["Namespace"])
    }


def _program_entries(trainer: Any) -> dict[str, str]:
    """Return the callbacks' settings and hashes of the module's code, to detect that the script was edited.

    Unlike the run's fingerprint, these may change while a run is unfinished.
    """
    callbacks = stateful_callbacks(trainer)
    callbacks |= {c.state_key: c for c in trainer.early_stopping_callbacks}
    entries = {"callbacks": ", ".join(sorted(callbacks)) or "none"}
    for name, callback in callbacks.items():
        members = {k: v for k, v in vars(callback).items() if not k.startswith("_") or k in _PRIVATE_SETTINGS}
        entries |= settings_entries(name, {k: v for k, v in members.items() if isinstance(v, int | float | str)})
    entries |= settings_entries("trainer", {name: getattr(trainer, name, None) for name in _STOP_SETTINGS})
    for kind in reversed(type(trainer.lightning_module).__mro__):
        if not is_builtin(kind):
            for name in ("forward", "training_step", "configure_optimizers"):
                if code := getattr(inspect.unwrap(vars(kind).get(name)), "__code__", None):  # pyright: ignore
                    entries[f"the code of {name}"] = f"#{short_hash(_code_parts(code))}"
    return entries


def _code_parts(code: CodeType) -> Iterator[str | bytes]:
    yield from (code.co_code, *code.co_names)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _code_parts(constant)
        elif isinstance(constant, int | float | tuple):
            yield repr(constant)


def select_checkpoint(
    trainer: Any, context: TrainingContext, select: Callable[..., Any], stage: Any, requested: Any, **kwargs: Any
) -> Any:
    """Return the checkpoint from which an existing run has started, or for a new run, the one that `select` returns."""
    selected = select(stage, requested, **kwargs)
    is_tuning = any(getattr(callback, "_early_exit", False) for callback in trainer.callbacks)
    if trainer.state.fn != "fit" or is_tuning:
        return selected
    if not (context.is_launched or context.run_dir):
        is_automatic = selected and not requested and not trainer.ckpt_path  # as with `OnExceptionCheckpoint`
        return None if is_automatic and _continues_first_run(trainer, selected) else selected
    if not context.run_dir:
        return selected
    path = str(selected) if selected else None
    with exit_on_user_error():
        return starting_checkpoint(context.run_dir, context.starting_store, path, context.is_replay)


def _continues_first_run(trainer: Any, selected: str | Path) -> bool:
    """Return whether a run that began without a checkpoint can be resumed, and none has begun at the selected one."""
    root = trainer.default_root_dir
    if trainer.global_step or run_dir_in(root, Path(selected).stem).exists():
        return False
    return checkpoint_files.newest_unverified_step(run_dir_in(root)) > 0


def choose_run_dir(
    trainer: Any, context: TrainingContext, objects: Sequence[Any], options: dict[str, Any]
) -> tuple[Path, Callable[[], None]]:
    """Return this experiment's run directory, and a function to call once the run has been opened there.

    In Lightning's default directory, and after a checkpoint or an earlier `fit`, each experiment has a separate run.

    Raises:
        ConfigError: The user named the directory, and it holds the finished run of another program.
    """
    root = Path(trainer.default_root_dir)
    first_step = trainer.global_step
    label = Path(trainer.ckpt_path).stem if trainer.ckpt_path else first_step
    run_dir = run_dir_in(root, label if first_step else None)
    if context.is_launched or context.run_dir:
        return run_dir, lambda: None
    program = _program_entries(trainer)
    experiment = cache(partial(Experiment, trainer.lightning_module, *objects, **options))
    if first_step or trainer.ckpt_path or root.resolve() == Path.cwd():
        run_dir = _find_run_dir(run_dir, experiment(), program, options)
    else:
        run_dir = skip_finished_runs(
            run_dir,
            options,
            lambda path: _program_differences(path, program, options) or experiment().differences(path),
        )
        if (found := _program_differences(run_dir, program, options)) and _is_complete(run_dir, options["steps"]):
            raise ConfigError(
                f"{run_dir} was trained with {describe_differences(found)}; use the same settings and code, or another "
                "default_root_dir"
            )

    def record_program() -> None:
        if found := _program_differences(run_dir, program, options):
            logger.info(f"outlast: resuming {run_dir}, which was trained with {describe_differences(found)}")
        with contextlib.suppress(OSError):  # the run reports a directory that can't be written
            write_atomic(run_dir / PROGRAM_FILE, json.dumps(program, indent=1) + "\n")

    return run_dir, record_program


def _find_run_dir(first: Path, experiment: Experiment, program: Mapping[str, str], options: Mapping[str, Any]) -> Path:
    """Return the directory of an existing run that this experiment can resume or extend, else an unused one.

    The candidates are `first` and its siblings with a numbered suffix.
    """
    root = first.parent
    name = first.name
    steps = options["steps"]
    others = sorted(root.glob(f"{name}.*"), key=lambda path: (len(path.name), path.name))
    matches = list[tuple[bool, int, Path]]()
    nearest = list[tuple[Path, dict[str, Any]]]()
    for run_dir in (first, *others):
        if (found := experiment.differences(run_dir)) is None:
            continue
        changed = _program_differences(run_dir, program, options)
        if checkpoint_files.newest_unverified_step(run_dir) > steps and options.get("load_step") is None:
            found = found | {"steps": [checkpoint_files.newest_unverified_step(run_dir), steps]}
        if found or (changed and checkpoint_files.done_marker(run_dir)):
            nearest.append((run_dir, found or changed))
        else:
            matches.append((bool(changed), abs(steps - _planned_steps(run_dir)), run_dir))
    if matches:
        return min(matches)[-1]
    candidates = (root / (f"{name}.{number}" if number else name) for number in range(len(others) + 2))
    unused = next(run_dir for run_dir in candidates if stored_fingerprint(run_dir) is None)
    if nearest:
        run_dir, found = min(nearest, key=lambda pair: len(pair[1]))
        logger.info(f"outlast: new run in {unused}; {run_dir.name} was trained with {describe_differences(found)}")
    return unused


def _planned_steps(run_dir: Path) -> int:
    return int((stored_fingerprint(run_dir) or {}).get("steps", 0))


def _is_complete(run_dir: Path, steps: int) -> bool:
    """Return whether the run in `run_dir` has finished, and was planned for at least `steps` steps."""
    return checkpoint_files.done_marker(run_dir) is not None and steps <= _planned_steps(run_dir)


def _program_differences(run_dir: Path, program: Mapping[str, str], options: Mapping[str, Any]) -> dict[str, list[Any]]:
    try:
        stored = bounded_json.load(run_dir / PROGRAM_FILE)
        changed = {key: [stored.get(key), value] for key, value in program.items() if stored.get(key) != value}
    except (OSError, ValueError, AttributeError):
        return {}
    # Earlier releases recorded the secrets themselves.
    return {key: v for key, v in changed.items() if key not in options["allow_change"] and HIDDEN not in v[1]}
