"""The command `outlast config`, which validates or prints a config without running it."""

from collections.abc import Sequence
from pathlib import Path

from outlast.config import DEFAULT_TRAINER
from outlast.config.bundled_files import bundled_configs, resolve_config_file
from outlast.config.sources.parser import asked_trainer, take_config_file, with_long_names
from outlast.config.toml_writer import to_toml
from outlast.errors import DataError
from outlast.trainer.config import default_lr, load_config
from outlast.trainer.config.hub_ids import is_hub_id
from outlast.trainer.config.sections import Config
from outlast.trainer.config.validation import check_config
from outlast.trainer.launching.loader import load_config_class
from outlast.utils.host.os_support import require_posix
from outlast.utils.messages.formatting import pluralize

USAGE = """usage: outlast config [FILE] [--print] [--section.key=value …]

Validate a config without starting a run. Flags override the file.

  FILE       a TOML file, a run directory, or a bundled config:
             {names}
             (default: the default settings)
  --print    print every setting as TOML, with its description"""


def config_command(args: Sequence[str]) -> int:
    """Run `outlast config [FILE] [--print] [--section.key=value …]` and return the exit code.

    Raises:
        UserError: The config is invalid.
    """
    if {"-h", "--help"} & set(args):
        print(USAGE.format(names=", ".join(bundled_configs())))
        return 0
    file, flags = take_config_file(with_long_names([arg for arg in args if arg != "--print"]))
    if file is None and flags and not flags[0].startswith("-"):
        file = resolve_config_file(flags.pop(0))
    if file and Path(file).is_dir():
        file = str(Path(file) / "config.toml")
    trainer = asked_trainer(file, flags)
    if trainer != DEFAULT_TRAINER:
        require_posix("A custom trainer")
    config = load_config(file, flags, load_config_class(trainer), "outlast config", check=False)
    ranks = max(1, config.parallelism.data_parallel_shard_degree)
    check_config(config, ranks)
    if "--print" in args:
        print(to_toml(config, meanings=True))
    else:
        print("\n  ".join([f"{file or 'the defaults'}: valid", *_summarize(config, ranks)]))
    return 0


def _summarize(c: Config, ranks: int) -> list[str]:
    """Return the summary lines that `outlast config` prints: quantities derived from a config's settings.

    Raises:
        UserError: The model settings are invalid.
    """
    t = c.training
    tokens = t.global_batch_size * t.seq_len
    microbatch_size = f"{pluralize(t.local_batch_size * ranks, 'sequence')} each"
    microbatch_size += f", {ranks} ranks per group" if ranks > 1 else ""
    lines = [
        f"{pluralize(t.steps, 'step')} of {tokens:,} tokens, {t.steps * tokens:,} in total",
        f"{pluralize(c.units(ranks), 'microbatch', 'es')} per step, {microbatch_size}",
        _describe_learning_rate(c),
    ]
    if c.job.trainer != DEFAULT_TRAINER:  # a custom trainer defines the model and data
        return lines
    from outlast.trainer.corpus.build import check_inputs, describe_epochs
    from outlast.trainer.corpus.tokenizer.vocabulary import ByteVocabulary
    from outlast.trainer.models import from_seed, make_model, num_parameters

    model = from_seed(c.model) if is_hub_id(c.model.path) else c.model  # avoids downloading the weights
    path = next(iter(c.data.weights()))
    vocabulary = ByteVocabulary.vocab_size
    try:
        if path:
            data = check_inputs(c)
            vocabulary = data.corpus.vocab_size
            lines.append(describe_epochs(c, data.epochs))
    except DataError as e:  # the data may not have been prepared yet
        make_model(model, 1, t.seq_len, lora=c.adapter)
        return [*lines, f"the settings are valid, but the run can't start yet: {e}"]
    module = make_model(model, vocabulary, t.seq_len, lora=c.adapter)
    count = num_parameters(module)
    if c.adapter.rank:
        total = sum(p.numel() for p in module.parameters())
        return [*lines, f"{count:,} trainable parameters, {count / total:.2%} of the total"]
    return [*lines, f"{count:,} parameters, {t.steps * tokens / count:.3g} tokens per parameter"]


def _describe_learning_rate(c: Config) -> str:
    """Return the summary line on the learning rate and its schedule."""
    s = c.lr_scheduler
    line = f"learning rate {c.optimizer.lr:g} after {pluralize(s.warmup_steps, 'warm-up step')}, then {s.decay_type}"
    if s.warmup_steps >= c.training.steps:
        line += " (warning: the run ends during warm-up; lower lr_scheduler.warmup_steps)"
    if reason := default_lr.default_lr_note(c):
        line += f" ({reason})"
    return line
