"""The command `outlast export`, which writes a run's model in Hugging Face format and verifies it by reloading."""

import importlib.util
import json
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path

import torch
from torch import Tensor

from outlast.errors import ConfigError, DataError, UserError
from outlast.trainer.commands.sample import RunModel
from outlast.trainer.corpus import Corpus, token_store
from outlast.trainer.corpus.tokenizer.hf_format import tokenizer_files
from outlast.trainer.corpus.tokenizer.special_tokens import TOKENIZER_CONFIG
from outlast.trainer.hf_hub import local_path
from outlast.trainer.marks import token
from outlast.trainer.models import Adapted, Llama, num_parameters
from outlast.trainer.models.hf import Transformers
from outlast.trainer.models.hf_weights import CONFIG_FILE, HFWeights, read_json
from outlast.trainer.models.state_dict_adapter import PretrainedWeights, args_from_hf, to_hf_config, to_hf_state_dict
from outlast.utils.files.atomic_fs import staging_dir, sync
from outlast.utils.libraries import require_library
from outlast.utils.messages.cli_args import Parser

ADAPTER_CONFIG = "adapter_config.json"
"""The config file that peft stores beside an adapter's weights."""
SHARD_BYTES = 5 * 10**9
"""The maximum size of a weights file, which is the Hub's default."""
TOLERANCE = 1e-4
"""The tolerated difference in logits, relative to the largest logit."""
_TEXTS = (
    "The quick brown fox jumps over 13 lazy dogs.",
    "  two  spaces, a tab\there\n\n\nand lines\r\nof Windows ",
    "def f(x: int = 12345) -> str:\n    return f'{x!r}'  # it's",
    "Ünïcödé, e\u0301, ﬁ, Straße, İstanbul; 日本語のテキスト, العربية, हिन्दी, 👩\u200d💻",
)
"""Test strings that expose differences between tokenizers with the same vocabulary."""
_DTYPES = {"float32": torch.float32, "bfloat16": torch.bfloat16}


@dataclass(frozen=True)
class Exported:
    """A summary of an export and its verification."""

    step: int
    parameters: int
    files: int
    """The number of weights files."""
    reader: str
    """The library that reloaded the model."""
    difference: float
    """The largest absolute difference in a logit."""
    largest: float
    """The largest absolute logit, as a scale for `difference`."""


def export(
    run_dir: str | Path,
    out: str | Path,
    step: int | None = None,
    dtype: str = "float32",
    shard_bytes: int = SHARD_BYTES,
    adapter: bool = False,
) -> Exported:
    """Write a run's model, config and tokenizer to a directory, atomically.

    A LoRA adapter is merged into the base weights unless `adapter` is set. The rows that pad the embedding to a
    multiple of 64 are dropped, so the model can't generate an id that has no token.

    Args:
        run_dir: The run directory.
        out: The output directory, which must be absent or empty.
        step: The step of the checkpoint, or None for the newest.
        dtype: The dtype of the written weights, "float32" or "bfloat16".
        shard_bytes: The maximum size of a weights file.
        adapter: Whether to write only the LoRA adapter, in peft's format.

    Raises:
        UserError: The checkpoint or adapter doesn't exist, or `out` can't be written.
        DataError: The reloaded model computes different logits.
    """
    out = Path(out).expanduser().absolute()
    if out.exists() and (not out.is_dir() or any(out.iterdir())):
        raise _exists_error(out)
    run = RunModel(run_dir, step=step)
    if adapter and not isinstance(run.model, Adapted):
        raise ConfigError(f"{run_dir} trained the full model and has no adapter (lora.rank = 0): remove --adapter")
    if isinstance(run.model, Adapted) and not adapter:
        run.model.merge()
    with torch.no_grad():
        for p in run.model.parameters():
            if p.requires_grad:  # an adapter's frozen base weights aren't written
                p.copy_(p.to(_DTYPES[dtype]))
    try:
        with staging_dir(out) as directory:
            if isinstance(run.model, Llama):
                _write_llama(run.model, directory, run, dtype, shard_bytes)
            elif isinstance(run.model, Adapted) and adapter:
                run.model.write_adapter(directory, run.config.model.path, _DTYPES[dtype])
            else:
                assert isinstance(run.model, Transformers)
                run.model.write(directory, run.corpus.stops, _DTYPES[dtype], shard_bytes, run.corpus.start_of_text)
            hf_config = read_json(directory / CONFIG_FILE) if (directory / CONFIG_FILE).exists() else {}
            write_tokenizer(
                directory, run.corpus, hf_config.get("max_position_embeddings", run.config.training.seq_len)
            )
            compared = _verify_logits(directory, run)
            for path in directory.iterdir():
                # safetensors files are created readable by their owner only
                path.chmod((directory / TOKENIZER_CONFIG).stat().st_mode)
                sync(path)
            if not token_store.install(directory, out):
                raise _exists_error(out)
    except OSError as e:
        raise UserError(f"{out} can't be written: {e.strerror or e}; choose another --to") from None
    return Exported(run.step, num_parameters(run.model), len(list(out.glob("*.safetensors"))), *compared)


def _exists_error(out: Path) -> ConfigError:
    return ConfigError(f"{out} already exists and won't be overwritten; choose another --to")


def _write_llama(model: Llama, directory: Path, run: RunModel, dtype: str, shard_bytes: int) -> None:
    from huggingface_hub import save_torch_state_dict

    rows = run.config.model.vocab_size or run.corpus.vocab_size
    state = {name: w.to(_DTYPES[dtype]) for name, w in to_hf_state_dict(model).items()}
    for name in {"model.embed_tokens.weight", "lm_head.weight"} & state.keys():
        state[name] = state[name][:rows].clone()  # a view would be written with all of its storage
    save_torch_state_dict(state, directory, max_shard_size=shard_bytes)
    hf_config = to_hf_config(model, rows, run.corpus.stops, dtype, run.corpus.start_of_text)
    source = Path(run.config.model.weights).expanduser() / CONFIG_FILE
    # the pretrained model may support longer sequences than this run used
    if run.config.model.weights and source.is_file():
        key = "max_position_embeddings"
        hf_config[key] = max(hf_config[key], read_json(source).get(key) or 0)
    (directory / CONFIG_FILE).write_text(json.dumps(hf_config, indent=1) + "\n")


@torch.no_grad()
def _verify_logits(directory: Path, run: RunModel) -> tuple[str, float, float]:
    """Check that the exported model, when reloaded, computes the same logits as the run's model.

    Returns:
        The name of the library that loaded it, the largest logit difference, and the largest logit magnitude.

    Raises:
        DataError: The logits differ by more than rounding error.
    """
    length = min(run.config.training.seq_len, 64)
    tokens = torch.arange(2 * length).mul(7919).remainder(run.corpus.vocab_size).view(2, length)
    base_model = run.config.model.path if (directory / ADAPTER_CONFIG).exists() else ""
    reader, logits = _reload_logits(directory, tokens, base_model)
    expected = run.model(tokens)[..., : logits.shape[-1]]
    difference = float((logits - expected).abs().max())
    largest = float(expected.abs().max())
    if not difference <= TOLERANCE * max(1.0, largest):
        raise DataError(
            f"{reader} computes logits that differ from the run's by {difference:.2g} (largest logit: {largest:.2g}), "
            "so nothing was written; please report this bug with the run's config.toml"
        )
    return reader, difference, largest


def write_tokenizer(directory: Path, corpus: Corpus, positions: int) -> None:
    """Write a corpus's tokenizer beside a model and, if transformers is installed, verify it on sample texts.

    Args:
        directory: The model directory, which already contains the config.
        corpus: The open corpus.
        positions: The model's maximum sequence length.

    Raises:
        DataError: transformers produces different token ids than the model was trained on.
    """
    files = tokenizer_files(corpus, positions)
    for name, content in files.items():
        (directory / name).write_bytes(content)
    if not importlib.util.find_spec("transformers") or not (mismatch := _find_mismatched_text(directory, corpus)):
        return
    # For some model types, transformers ignores the configured tokenizer class unless the tokenizer declares custom
    # code. An empty `auto_map` entry makes it use the configured class.
    settings = json.loads(files[TOKENIZER_CONFIG]) | {"auto_map": {"AutoTokenizer": [None, None]}}
    (directory / TOKENIZER_CONFIG).write_text(json.dumps(settings, indent=1))
    if _find_mismatched_text(directory, corpus):
        raise DataError(
            f"transformers {version('transformers')} tokenizes {mismatch!r} differently than in training, so nothing "
            "was written; please report this bug with the corpus's tokenizer.json"
        )


def _find_mismatched_text(directory: Path, corpus: Corpus) -> str:
    """Return a text that the exported tokenizer encodes differently from the corpus's, or "" if there is none."""
    from transformers import AutoTokenizer
    from transformers.utils import logging

    logging.set_verbosity_error()
    tokenizer = AutoTokenizer.from_pretrained(directory, local_files_only=True, trust_remote_code=False)
    size = corpus.num_tokens
    excerpts = [
        corpus.decode(token(corpus.read(offset, offset + 500)).tolist())
        for offset in (0, size // 2, max(0, size - 500))
    ]
    end = [] if corpus.end_of_text is None else [corpus.end_of_text]
    for text in (*_TEXTS, *excerpts):
        try:
            ids = corpus.begin(text)
        except DataError:
            continue  # the vocabulary can't encode this text
        if tokenizer(text, truncation=False)["input_ids"] not in (ids, ids + end):
            return text[:60]
    return ""


def _reload_logits(directory: Path, tokens: Tensor, base_model: str) -> tuple[str, Tensor]:
    """Load the exported model, and return the name of the library that loaded it and its logits for `tokens`.

    `base_model` is set if the export is a LoRA adapter.
    """
    if base_model:
        from peft import PeftModel
        from transformers import AutoModelForCausalLM

        base = AutoModelForCausalLM.from_pretrained(local_path(base_model), dtype=torch.float32, local_files_only=True)
        return f"peft {version('peft')}", PeftModel.from_pretrained(base, str(directory))(tokens).logits
    if importlib.util.find_spec("transformers"):
        from transformers import AutoModelForCausalLM
        from transformers.utils import logging

        logging.disable_progress_bar()
        model = AutoModelForCausalLM.from_pretrained(directory, dtype=torch.float32, local_files_only=True)
        return f"transformers {version('transformers')}", model(tokens).logits
    args = args_from_hf(HFWeights(directory))
    with torch.device("meta"):
        llama = Llama(args)
    llama.start = PretrainedWeights(HFWeights(directory), args)
    llama.init_weights(0)
    return "outlast's loader (transformers isn't installed)", llama(tokens)


def export_command(args: Sequence[str]) -> int:
    """Run `outlast export RUN --to DIR [--step N] [--dtype bfloat16]` and return the exit code."""
    parser = Parser(
        prog="outlast export",
        description="Export a run's model, config and tokenizer for Hugging Face's `from_pretrained`. "
        "The export is verified by reloading it, and DIR is created atomically.",
    )
    parser.add_argument("run", help="run directory or checkpoint store URL")
    parser.add_argument("--to", required=True, metavar="DIR", help="output directory; must be absent or empty")
    parser.add_argument("--step", type=int, help="step of the checkpoint to export (default: the newest)")
    parser.add_argument(
        "--dtype", choices=tuple(_DTYPES), default="float32", help="dtype of the weights (default: float32)"
    )
    parser.add_argument("--adapter", action="store_true", help="export only the LoRA adapter, in peft's format")
    options = parser.parse_args(args)
    for library in ("huggingface_hub", "tokenizers"):
        require_library(library, "`outlast export`")
    result = export(options.run, options.to, options.step, options.dtype, adapter=options.adapter)
    rounded = ", with both models' weights rounded" if options.dtype != "float32" else ""
    difference = f"logits differ by at most {result.difference:.1e} (largest logit: {result.largest:.2g}){rounded}"
    files = f"{result.files} files" if result.files > 1 else f"{result.files} file"
    print(
        f"step {result.step}: {result.parameters:,} parameters in {files} ({options.dtype})\n"
        f"verified with {result.reader}: {difference}; token ids match those used in training\n"
        f'load it with {"AutoPeft" if options.adapter else "Auto"}ModelForCausalLM.from_pretrained("{options.to}")'
    )
    return 0
