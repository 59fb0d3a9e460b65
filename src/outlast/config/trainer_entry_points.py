"""The names, as `module:attribute`, by which the launcher and the tools start the built-in trainer.

Nothing outside `outlast.trainer` imports it. A command that is asked for a trainer's run resolves one of these names
with `pkgutil.resolve_name`. Imports no torch.
"""

DEFAULT_TRAINER = "outlast.trainer:Trainer"
LAUNCH_COMMAND = "outlast.trainer.commands.launch:launch_command"
RANK_ENTRY = "outlast.trainer.launching.worker:run_rank"
PARSE_CONFIG = "outlast.trainer.launching.loader:config_from_json"
REPLAY_RANK = "outlast.trainer.launching.replay:replay_rank"
BRANCH_CONFIG = "outlast.trainer.launching.branch:branch_config"
LOAD_TOKENIZER = "outlast.trainer.corpus.tokenizer.load:load_tokenizer"
