"""The names, as `module:attribute`, by which the launcher and the tools start the built-in trainer.

Nothing outside `outlast.trainer` imports it. A command that is asked for a trainer's run resolves one of these names
with `pkgutil.resolve_name`. Imports no torch.
"""

from collections.abc import Sequence
from pathlib import Path

from outlast.config.parser import last_value, value_in_file

DEFAULT_TRAINER = "outlast.trainer:Trainer"
LAUNCH_COMMAND = "outlast.trainer.commands.launch:launch_command"
RANK_ENTRY = "outlast.trainer.worker:run_forked_rank"
REPLAY_RANK = "outlast.trainer.replay:replay_rank"
BRANCH_CONFIG = "outlast.trainer.branch:branch_config"
LOAD_TOKENIZER = "outlast.trainer.corpus.tokenizer.load:load_tokenizer"


def asked_trainer(file: str | Path | None, args: Sequence[str]) -> str:
    """Return `job.trainer` before the config is parsed, because the trainer determines which settings exist."""
    value = last_value(args, "job.trainer") or value_in_file(file, "job", "trainer")
    return value if isinstance(value, str) else DEFAULT_TRAINER
