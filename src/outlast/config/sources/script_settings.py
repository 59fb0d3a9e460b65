"""The settings and options that a command accepts for a user's script. Imports no torch."""

from collections.abc import Sequence

from outlast.config.settings import Settings, with_values
from outlast.config.sources.parser import Sources
from outlast.config.sources.precedence import Candidate, Origin, decide
from outlast.config.sources.run_arguments import argument_candidates
from outlast.config.sources.script_options import ScriptOptions, parse_survive
from outlast.config.sources.setting_types import IGNORED, Types, types_of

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
SCRIPT_TYPES: Types = types_of(Settings) | types_of(ScriptOptions) | dict.fromkeys(IGNORED_SETTINGS, IGNORED)


def with_survive_settings(sources: Sources) -> Sources:
    """Add the settings that arguments in `--survive` stand for, so that the launcher follows them too.

    Raises:
        ConfigError: The value of `--survive` is invalid.
    """
    arguments = parse_survive(sources.preview({"survive": str}).get("survive"))
    return sources.add(argument_candidates(arguments or {}, Origin.FLAG))


def script_candidates(sources: Sources, types: Types = SCRIPT_TYPES) -> list[Candidate]:
    """Return what `Sources.candidates` does, without the built-in trainer's settings and defaults."""
    candidates = sources.candidates(types)
    trainer_files = {each.origin for each in candidates if each.key == "job.trainer"} - {Origin.FLAG}
    unset = [Candidate(key, value, origin) for key, value in _TRAINER_DEFAULTS.items() for origin in trainer_files]
    return [each for each in candidates if each.key not in IGNORED_SETTINGS and each not in unset]


def load_script_settings(args: Sequence[str]) -> Settings:
    """Return the settings that a command line alone gives a script."""
    return with_values(Settings(), decide(script_candidates(Sources.from_args(args))).values)


def ignored_settings_warning(sources: Sources) -> str:
    """Return a warning that names the given settings that have no effect on a script, or "" if there are none."""
    ignored = [*filter(sources.preview(SCRIPT_TYPES).is_explicit, IGNORED_SETTINGS)]
    if not ignored:
        return ""
    names = ", ".join(ignored[:MAX_NAMED])
    if len(ignored) > MAX_NAMED:
        names += f" and {len(ignored) - MAX_NAMED} more"
    return (
        f"warning: ignoring {names}, which only the built-in trainer uses; set such values in your script, "
        "or pass the script's own arguments after `--`"
    )
