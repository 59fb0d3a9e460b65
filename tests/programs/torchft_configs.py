"""torchtitan's own torchft recipes with the tiny model: `--module torchft_configs --config recipe`.

CASE is as for `titan_configs`. Since 0.4 there are no dotted flags, so FAULT_TOLERANCE holds the changes to that
section as JSON. If KILL_AT is set, rank 0 dies once, in that optimizer step.
"""

import functools
import itertools
import json
import os
import signal
from dataclasses import replace
from pathlib import Path
from typing import Any

import titan_configs
import torchft
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torchtitan.experiments.torchft import optimizer
from torchtitan.experiments.torchft.checkpoint import TorchFTCheckpointManager

from outlast.examples.titan import cpu as titan_cpu

# By default, torchft's first step heals all groups from one, and so drops the others' first microbatch.
torchft.Manager.__init__ = functools.partialmethod(torchft.Manager.__init__, init_sync=False)


def recipe() -> Any:
    """Return the recipe's config, with the sizes of the case and torchft's default global batch."""
    tiny = titan_configs.tiny()
    if titan_cpu.IS_03:
        from torchtitan.experiments.torchft.llama3.config_registry import llama3_torchft_debugmodel

        # In 0.3, torchft's optimizers count the step that allocates their state, which shifts Adam's bias correction.
        optimizer.init_optim_state = lambda _: None
        config = llama3_torchft_debugmodel()
        config.model_spec.model, config.activation_checkpoint = tiny.model_spec.model, None
        config.training = replace(tiny.training, global_batch_size=-1)
    else:
        from torchtitan.experiments.torchft.llama3.model import FaultTolerantLlama3Model
        from torchtitan_recipes.torchft.llama3 import llama3_torchft_replica_0

        config = llama3_torchft_replica_0()
        config.model = FaultTolerantLlama3Model.Config(**{key: getattr(tiny.model, key) for key in _fields(tiny.model)})
        config.training = replace(tiny.training, num_tokens_per_train_step=-1)
        config.activation_remat, config.dataloader = None, tiny.dataloader
        if tiny.checkpointer:
            config.checkpointer = TorchFTCheckpointManager.Config(
                interval=tiny.checkpointer.interval, last_save_model_only=False
            )
    config.parallelism, config.debug = tiny.parallelism, tiny.debug
    config.loss.global_vocab_size, config.profiler = titan_configs.VOCAB_SIZE, tiny.profiler
    if titan_cpu.SINCE_05:
        config.precision = tiny.precision
    config.comm.train_timeout_seconds = 300  # the machine may be busy
    config.fault_tolerance = replace(config.fault_tolerance, **json.loads(os.environ.get("FAULT_TOLERANCE", "{}")))
    if "KILL_AT" in os.environ and os.environ.get("RANK") == "0":
        register_optimizer_step_pre_hook(functools.partial(_die_once, itertools.count(1)))
    return config


def _fields(config: Any) -> list[str]:
    return [name for name, field in config.__dataclass_fields__.items() if field.init and name[0] != "_"]


def _die_once(steps: Any, stepping: Any, *_: object) -> None:
    is_due = type(stepping).__name__ == "AdamW" and next(steps) == int(os.environ["KILL_AT"])
    if is_due and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
