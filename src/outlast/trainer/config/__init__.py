"""The built-in trainer's config: its sections, parsing and validation. Imports no torch.

Start reading at `sections.py`.
"""

from outlast.trainer.config.parser import load_config
from outlast.trainer.config.sections import (
    ActivationCheckpoint,
    Checkpoint,
    Compile,
    Config,
    Data,
    FaultTolerance,
    Job,
    LoRA,
    LRScheduler,
    Metrics,
    Model,
    Optimizer,
    Parallelism,
    Profiling,
    Training,
    Validation,
    trajectory_fields,
)
from outlast.trainer.config.validation import check_config, check_section

__all__ = [
    "ActivationCheckpoint",
    "Checkpoint",
    "Compile",
    "Config",
    "Data",
    "FaultTolerance",
    "Job",
    "LRScheduler",
    "LoRA",
    "Metrics",
    "Model",
    "Optimizer",
    "Parallelism",
    "Profiling",
    "Training",
    "Validation",
    "check_config",
    "check_section",
    "load_config",
    "trajectory_fields",
]
