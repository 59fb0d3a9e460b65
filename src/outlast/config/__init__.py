"""The settings of a run: their definition in `settings.py`, parsing and validation. Imports no torch.

`__all__` also lists the built-in trainer's `Config` and its sections, which `aliases.txt` redirects on demand.
"""
# pyright: reportUnsupportedDunderAll=false

from outlast.config.alerts import Alerts, is_address
from outlast.config.fault_tolerance import MAX_LEASED, MAX_UNITS, METHODS, FaultToleranceSettings, OuterOptimizer
from outlast.config.field_metadata import TRAJECTORY, trajectory
from outlast.config.lighthouse_endpoint import host_and_port, host_port, job_token, lighthouse_address, lighthouse_ca
from outlast.config.parser import last_value, new_run_dir, take_config_file, value_in_file, with_long_names
from outlast.config.settings import Settings, leaf_values, with_run_dir
from outlast.config.store_urls import is_folder
from outlast.config.toml_writer import kept_toml, to_toml
from outlast.config.trainer_entry_points import DEFAULT_TRAINER, asked_trainer

__all__ = [
    "DEFAULT_TRAINER",
    "MAX_LEASED",
    "MAX_UNITS",
    "METHODS",
    "TRAJECTORY",
    "UNSAID",
    "ActivationCheckpoint",
    "Alerts",
    "Checkpoint",
    "Compile",
    "Config",
    "Data",
    "FaultTolerance",
    "FaultToleranceSettings",
    "Job",
    "LRScheduler",
    "LoRA",
    "Metrics",
    "Model",
    "Optimizer",
    "OuterOptimizer",
    "Parallelism",
    "Profiling",
    "Settings",
    "Training",
    "Validation",
    "asked_trainer",
    "check_config",
    "check_section",
    "host_and_port",
    "host_port",
    "is_address",
    "is_fixed",
    "is_folder",
    "job_token",
    "kept_toml",
    "last_value",
    "leaf_values",
    "lighthouse_address",
    "lighthouse_ca",
    "load_config",
    "new_run_dir",
    "take_config_file",
    "to_toml",
    "trajectory",
    "trajectory_fields",
    "value_in_file",
    "with_long_names",
    "with_run_dir",
]
