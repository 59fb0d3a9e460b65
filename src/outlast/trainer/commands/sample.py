"""The command `outlast sample`, and loading a run's model for inference."""

import math
from collections.abc import Sequence
from pathlib import Path

import torch

from outlast.config import is_folder
from outlast.core.checkpoint import state_dict
from outlast.core.checkpoint.sync.download import SCRIPT_RUN_MESSAGE, download_checkpoint
from outlast.core.events import SCRIPT_TRAINER, event_files, newest_event
from outlast.core.run_dir import checkpoint_files
from outlast.core.run_dir.checkpoint_files import CONFIG, trained_config_file
from outlast.errors import ConfigError, UserError
from outlast.trainer.callbacks import preserve_global_state
from outlast.trainer.config import Config
from outlast.trainer.config.stored import with_moved_inputs
from outlast.trainer.corpus import Corpus, open_corpus
from outlast.trainer.corpus.chat_prompt import build_chat_prompt
from outlast.trainer.corpus.token_writer import log_note
from outlast.trainer.generation import continue_text, decode_continuation, generate, has_redundant_trailing_space
from outlast.trainer.launching.loader import load_run_config, load_trainer, replaces_hook
from outlast.trainer.models import Adapted, Llama, from_seed, make_model
from outlast.trainer.reserved_names import mentions_super
from outlast.utils.messages.cli_args import Parser

_SINGLE_THREAD_PARAMETERS = 50_000_000
"""Models below this size generate text with one CPU thread.

Their operations are so short that further threads would only wait for cores that are busy with training.
"""


class RunModel:
    """A run's model in eval mode, with its corpus's tokenizer.

    Args:
        run_dir: The run directory, or the URL of the run's remote store.
        trained: Whether to load a checkpoint. If false, the model has the run's initial weights.
        step: The checkpoint's step. Default: the newest complete checkpoint.

    Raises:
        UserError: The run or the checkpoint doesn't exist, or the corpus's tokenizer has changed.
    """

    def __init__(self, run_dir: str | Path, trained: bool = True, step: int | None = None) -> None:
        if not is_folder(str(run_dir)) or _is_store(Path(run_dir)):
            run_dir, step = download_checkpoint(str(run_dir), step)
        run_dir = Path(run_dir)
        if newest_event(event_files(run_dir, "g"), "start").get("trainer") == SCRIPT_TRAINER:
            raise UserError(f"{run_dir}: {SCRIPT_RUN_MESSAGE}")
        if not (run_dir / CONFIG).is_file() and not checkpoint_files.checkpoint_steps(run_dir):
            raise UserError(
                f"{run_dir}: no run here (no config.toml); pass the run directory that `train` or `launch` printed"
            )
        checkpoint = self._find_checkpoint(run_dir, step) if trained else None
        file = checkpoint.path / CONFIG if checkpoint else trained_config_file(run_dir)
        self.config: Config = with_moved_inputs(load_run_config(file), run_dir)
        trainer = load_trainer(self.config.job.trainer)
        hooks = [hook for hook in ("open_data", "build_model") if replaces_hook(trainer, hook)]
        if not all(mentions_super(getattr(trainer, hook)) for hook in hooks):
            raise UserError(
                f"{run_dir}: can't load the model, because its trainer {self.config.job.trainer} has a custom model "
                "or custom data; load the checkpoint in your own code"
            )
        if "build_model" in hooks:
            log_note(f"warning: using the config's model, without the changes of {trainer.__name__}.build_model")
        self.corpus: Corpus = open_corpus(self.config.data)
        lora = self.config.adapter
        seq_len = self.config.training.seq_len
        model = from_seed(self.config.model) if trained and not lora.rank else self.config.model
        self.model = make_model(model, self.corpus.vocab_size, seq_len, lora=lora)
        if isinstance(self.model, Llama):
            self.model.init_weights(self.config.training.seed)
        self.step = 0
        if checkpoint:
            expected = checkpoint.meta.get("trajectory", {}).get("tokenizer", self.corpus.tokenizer_hash)
            if expected != self.corpus.tokenizer_hash:
                raise UserError(
                    f"{checkpoint.path} was trained with tokenizer {expected[:12]}, but corpus {self.corpus.path} has "
                    f"{self.corpus.tokenizer_hash[:12]} now; restore the original corpus"
                )
            if isinstance(self.model, Adapted):
                self._check_base(self.model, checkpoint)
            checkpoint.load_model(self.model)
            self.step = checkpoint.step
        self.model.eval()

    def _check_base(self, model: Adapted, checkpoint: state_dict.SavedCheckpoint) -> None:
        """Check that the base model's weights are those that the run's LoRA adapter was trained with."""
        found, expected = (entries["model.frozen"] for entries in (model.facts, checkpoint.meta["trajectory"]))
        if found != expected:
            raise UserError(
                f"{checkpoint.path} has an adapter for the weights {expected[:12]}, but {self.config.model.path} has "
                f"{found[:12]} now; restore the original weights"
            )

    def _find_checkpoint(self, run_dir: Path, step: int | None) -> state_dict.SavedCheckpoint:
        if step is None:
            checkpoint = state_dict.newest(run_dir)
            if checkpoint is None:
                settings = load_run_config(trained_config_file(run_dir)).checkpoint
                hint = f"checkpoints every {settings.interval:,} steps, and on Ctrl-C"
                hint = hint if settings.enable else "writes none, because checkpoint.enable is false"
                raise UserError(f"{run_dir}: no complete checkpoint yet; this run {hint}")
            warning = f"warning: using step {checkpoint.step}, because"
            for later in (s for s in checkpoint_files.checkpoint_steps(run_dir) if s > checkpoint.step):
                problems = "; ".join(checkpoint_files.find_corruption(run_dir, later)) or "it was rolled back"
                log_note(f"{warning} the checkpoint of step {later} is unusable: {problems}")
            last = (checkpoint_files.done_marker(run_dir) or {}).get("step", 0)
            if last > checkpoint_files.newest_unverified_step(run_dir):
                log_note(f"{warning} the final checkpoint, of step {last}, is missing")
            return checkpoint
        if problems := checkpoint_files.find_corruption(run_dir, step):
            available = ", ".join(str(s) for s in reversed(checkpoint_files.checkpoint_steps(run_dir))) or "none"
            raise UserError(
                f"step {step} has no complete checkpoint ({'; '.join(problems)}); available steps: {available}"
            )
        if checkpoint_files.is_rolled_back(run_dir, step):
            raise UserError(
                f"the checkpoint of step {step} was rolled back (see {run_dir}/undone.jsonl): use another step"
            )
        return state_dict.SavedCheckpoint.read(run_dir, step)

    def complete(self, prompt: str, tokens: int, temperature: float = 0.8, top_k: int = 40, seed: int = 0) -> str:
        """Return the text generated after a prompt.

        Raises:
            UserError: The prompt is empty or isn't valid UTF-8.
        """
        seq_len = self.config.training.seq_len
        return continue_text(self.model, self.corpus, prompt, tokens, seq_len, temperature, top_k, seed)

    def answer(self, question: str, tokens: int, temperature: float = 0.8, top_k: int = 40, seed: int = 0) -> str:
        """Format a question with the run's chat template, and return the generated answer.

        Raises:
            DataError: The tokenizer has no chat template, or the template rejects the question.
            UserError: The question is empty or isn't valid UTF-8.
        """
        prompt = build_chat_prompt(question, self.corpus, self.config.data)
        added = generate(
            self.model,
            prompt.ids,
            tokens,
            seq_len=self.config.training.seq_len,
            vocab_size=self.corpus.vocab_size,
            temperature=temperature,
            top_k=top_k,
            seed=seed,
            stops=prompt.stops,
        )
        text = decode_continuation(self.corpus, prompt.ids, added, prompt.stops)
        return (text.partition(prompt.stop_text)[0] if prompt.stop_text else text).strip()


def _is_store(directory: Path) -> bool:
    """Return whether a directory is a checkpoint store, whose file names differ from a run directory's."""
    return any(checkpoint_files.checkpoints_dir(directory).glob("step-*/*-state.json"))


def sample_command(args: Sequence[str]) -> int:
    """Run `outlast sample RUN --prompt TEXT` or `outlast sample RUN --chat QUESTION`, and return the exit code."""
    p = Parser(
        prog="outlast sample",
        description="Continue a text or answer a question with a run's newest checkpoint.",
    )
    p.add_argument("run", help="run directory, or the URL of the run's remote store")
    mode = p.add_mutually_exclusive_group(required=True)
    mode.add_argument("--prompt", metavar="TEXT", help="text to continue")
    mode.add_argument("--chat", metavar="QUESTION", help="question to answer, formatted with the run's chat template")
    p.add_argument("--tokens", type=int, default=200, help="maximum number of tokens to generate (default: 200)")
    p.add_argument("--temperature", type=float, default=0.8, help="sampling temperature; 0 is greedy (default: 0.8)")
    p.add_argument("--top-k", type=int, default=40, help="sample from the k likeliest tokens; 0: all (default: 40)")
    p.add_argument("--seed", type=int, default=0, help="random seed for sampling (default: 0)")
    options = p.parse_args(args)
    for name, limit in [("tokens", math.inf), ("temperature", 1e6), ("top_k", math.inf), ("seed", 2**63 - 1)]:
        if not 0 <= getattr(options, name) <= limit:
            expected = "0 or more" if limit == math.inf else f"0 to {limit:.0f}"
            raise ConfigError(f"--{name.replace('_', '-')} {getattr(options, name)}: expected {expected}")
    run = RunModel(options.run)
    sampling = options.tokens, options.temperature, options.top_k, options.seed
    with preserve_global_state():
        if sum(p.numel() for p in run.model.parameters()) < _SINGLE_THREAD_PARAMETERS:
            torch.set_num_threads(1)
        if options.chat is not None:
            print(run.answer(options.chat, *sampling))
            return 0
        if run.corpus.manifest.chat_date:
            log_note(
                "this run was trained on chats; use --chat QUESTION instead of --prompt to apply its chat template"
            )
        if has_redundant_trailing_space(run.corpus, options.prompt):
            log_note("the prompt ends in a space, but this tokenizer's words begin with one: remove the trailing space")
        print(options.prompt + run.complete(options.prompt, *sampling))
    return 0
