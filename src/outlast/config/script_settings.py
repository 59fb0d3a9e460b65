"""Parsing of the launcher's settings for a user's script. Imports no torch."""

from collections.abc import Sequence

from outlast.config.parser import last_value, parse_settings, value_in_file
from outlast.config.settings import S

_IGNORED = {
    "job": "trainer callbacks",
    "model": "name path flavor vocab_size dim n_layers n_heads n_kv_heads ffn_dim tie_embeddings rope_theta "
    "rope_factor norm_eps weights block_attention",
    "lora": "rank alpha dropout modules",
    "data": "path tokenizer document_mask whole_documents mix skip_batches",
    "training": "steps seq_len local_batch_size global_batch_size mixed_precision_param max_norm seed tf32 min_unit_ms",
    "optimizer": "name lr beta1 beta2 eps weight_decay decay_embeddings momentum muon_lr_factor",
    "lr_scheduler": "warmup_steps decay_type decay_ratio min_lr_factor",
    "parallelism": "reshard_after_forward keep_gathered_mb",
    "activation_checkpoint": "mode",
    "compile": "enable",
    "checkpoint": "keep_best",
    "validation": "enable interval samples path prompts prompt_tokens",
    "metrics": "log_freq digest_every evaluate_every enable_tensorboard enable_wandb wandb_project "
    "backends peak_tflops",
    "profiling": "enable first_step steps group rank",
}
IGNORED_SETTINGS = tuple(f"{section}.{key}" for section, keys in _IGNORED.items() for key in keys.split())
"""The built-in trainer's settings, which a script's launch accepts and ignores. Older script runs store them."""
_TRAINER_DEFAULTS = {"checkpoint.interval": 100, "fault_tolerance.recheck": 0.005}
"""What a file with the built-in trainer's settings has for those that are unset."""
MAX_NAMED = 5
"""The warning about ignored settings names at most this many of them."""


def load_script_settings(file: str | None, args: Sequence[str], cls: type[S], prog: str = "outlast") -> S:
    """Parse a script's settings from a TOML file and flags, as `parse_settings` does."""
    defaults = _TRAINER_DEFAULTS if value_in_file(file, "job", "trainer") else {}
    unset = [key for key, default in defaults.items() if value_in_file(file, *key.split(".")) == default]
    return parse_settings(file, args, cls, prog, IGNORED_SETTINGS, unset)


def ignored_settings_warning(file: str | None, args: Sequence[str]) -> str:
    """Return a warning that names the given settings that have no effect on a script, or "" if there are none.

    Args:
        file: The TOML config file, if any.
        args: The command-line flags, with short forms expanded.
    """
    ignored = [
        key
        for key in IGNORED_SETTINGS
        if last_value(args, key) is not None or value_in_file(file, *key.split(".")) is not None
    ]
    if not ignored:
        return ""
    names = ", ".join(ignored[:MAX_NAMED])
    if len(ignored) > MAX_NAMED:
        names += f" and {len(ignored) - MAX_NAMED} more"
    return (
        f"warning: ignoring {names}, which only the built-in trainer uses; set such values in your script, "
        "or pass the script's own arguments after `--`"
    )
