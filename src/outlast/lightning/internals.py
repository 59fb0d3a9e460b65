"""The private names of Lightning that the integration depends on, and access to the modules that define them.

`PRIVATE_NAMES` has those that the integration overrides. It also reads some private names that aren't listed.
"""

from collections.abc import Mapping
from importlib import import_module
from pathlib import Path
from typing import Any

from outlast.frameworks.rejection import check_version

Mixin: Any = object
"""The base of mixins for Lightning's classes. Its type lets them use the attributes of the class that they extend."""

PRIVATE_NAMES: Mapping[str, tuple[str, ...]] = {
    "loops.fit_loop._FitLoop": ("_data_fetcher", "_can_stop_early", "on_advance_start", "on_run_end", "on_run_start"),
    "loops.training_epoch_loop._TrainingEpochLoop": (
        *("_build_kwargs", "_num_ready_batches_reached", "_start_profiler", "_should_check_val_fx"),
        *("_update_learning_rates", "_should_accumulate"),
    ),
    "loops.evaluation_loop._EvaluationLoop": (
        *("_evaluation_step", "_combined_loader", "_is_sequential", "_seen_batches_per_dataloader"),
        *("_on_before_batch_transfer", "update_eval_step_metrics", "_on_evaluation_epoch_end"),
        *("on_run_start", "_logged_outputs"),
    ),
    "utilities.combined_loader": ("_flattened",),
    "loops.optimization.automatic._AutomaticOptimization": (
        *("_make_backward_fn", "_make_closure", "_training_step", "_step_fn", "_backward_fn", "_zero_grad_fn"),
        "_skip_backward",
    ),
    "trainer.connectors.logger_connector.result._ResultCollection": (
        *("_Metadata", "_ResultMetric", "_Sync", "log", "_forked_name", "_computed"),
    ),
    "trainer.connectors.logger_connector.logger_connector._LoggerConnector": (
        *("_callback_metrics", "_current_fx", "_first_loop_iter", "on_batch_start", "should_reset_tensors"),
        *("_logged_metrics", "_progress_bar_metrics", "on_batch_end"),
    ),
    "callbacks.model_checkpoint": (
        *("_last_checkpoint_saved", "_last_global_step_saved", "_save_checkpoint", "_last_time_checked"),
    ),
    "trainer.connectors.checkpoint_connector": ("_ckpt_path", "_select_ckpt_path", "hpc_save_path"),
    "loops.fit_loop": ("_parse_num_batches",),
    "trainer.call": ("_call_callback_hooks", "_call_lightning_module_hook", "_call_lightning_datamodule_hook"),
    "trainer.trainer": ("_fit_impl", "_loggers", "_run_sanity_check"),
    "trainer.connectors.accelerator_connector": ("_set_devices_flag_if_auto_passed", "_devices_flag", "_strategy_flag"),
    "trainer.connectors.data_connector": ("_prepare_dataloader", "_DataConnector"),
    "trainer.connectors.signal_connector": ("_sigterm_notifier_fn", "_has_already_handler"),
    "strategies.ddp": ("_setup_model", "_launcher", "_layer_sync", "_ddp_comm_hook"),
    "strategies.single_device": ("_root_device",),
    "core.module": ("_current_fx_name",),
    "callbacks.timer": ("_duration", "_offset", "_start_time"),
    "plugins.precision.precision": ("_after_closure",),
    "loggers.csv_logs": ("_experiment", "ExperimentWriter"),
    "loggers.utilities": ("_log_hyperparams",),
    "utilities.data": ("extract_batch_size",),
}
"""Module and class -> the private names that the integration overrides or reads there."""


def package_of(trainer: Any) -> str:
    """Return the name of a trainer's package, `lightning.pytorch` or `pytorch_lightning`."""
    return type(getattr(trainer, "fit_loop", None)).__module__.removesuffix(".loops.fit_loop")


def import_for(trainer: Any, module: str = "") -> Any:
    """Return a trainer's package, or one of its modules. The two packages have separate classes."""
    return import_module(f".{module}", package_of(trainer))


def end_restart(loop: Any) -> None:
    """Tell one of Lightning's loops that it no longer has to adjust to a loaded checkpoint."""
    loop._restarting = False
    if hasattr(loop, "on_iteration_done"):  # since Lightning 2.5
        loop.on_iteration_done()


def check_private_api(root: str) -> None:
    """Check that the installed Lightning has the private names that the integration uses.

    Args:
        root: The name of Lightning's package, `lightning.pytorch` or `pytorch_lightning`.

    Raises:
        ConfigError: A name is missing.
    """
    missing = list[str]()
    for path, names in PRIVATE_NAMES.items():
        module, _, kind = path.rpartition(".") if path.rpartition(".")[2].startswith("_") else (path, "", "")
        try:
            source = Path(str(import_module(f"{root}.{module}").__file__)).read_text(encoding="utf-8")
        except ImportError:
            source = ""
        missing += [f"{root}.{path}.{name}" for name in (*names, kind) if name not in source]
    check_version("lightning", import_module(root.partition(".")[0]).__version__, missing)
