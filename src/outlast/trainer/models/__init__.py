"""Construction of models from a config, and the language-modeling loss."""

import dataclasses
import difflib
import inspect

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from outlast.errors import ConfigError
from outlast.trainer import config, marks
from outlast.trainer.corpus import Corpus
from outlast.trainer.corpus.tokenizer.hf_format import check_tokenizer
from outlast.trainer.hf_hub import local_path
from outlast.trainer.models.hf import Transformers, build_transformers
from outlast.trainer.models.hf_weights import CONFIG_FILE, HFWeights, has_weights
from outlast.trainer.models.llama import FLAVORS, IGNORE, Llama, LlamaArgs
from outlast.trainer.models.lora import Adapted
from outlast.trainer.models.memory_check import MAX_DIM, MAX_LAYERS
from outlast.trainer.models.state_dict_adapter import PretrainedWeights

__all__ = [
    "IGNORE",
    "Adapted",
    "Llama",
    "LlamaArgs",
    "build",
    "check_keeps_documents_apart",
    "check_tokenizer",
    "count_targets",
    "flops_per_token",
    "from_seed",
    "make_model",
    "model_args",
    "num_parameters",
    "read_batch",
    "token_loss",
]

_VOCAB_MULTIPLE = 64


def model_args(model: config.Model, vocab_size: int, seq_len: int) -> LlamaArgs:
    """Return the hyperparameters of the configured Llama: its size preset's, overridden by explicit settings.

    Args:
        model: The `[model]` section.
        vocab_size: Vocabulary size of the corpus. The embedding has this many rows, rounded up to a multiple of 64,
            unless `model.vocab_size` is set.
        seq_len: Maximum sequence length.

    Raises:
        ConfigError: The flavor is unknown, or the sizes are incompatible.
    """
    if model.flavor not in FLAVORS:
        matches = difflib.get_close_matches(model.flavor, FLAVORS, 1, 0.4)
        hint = f"did you mean {matches[0]}?" if matches else f"expected one of {', '.join(FLAVORS)}"
        raise ConfigError(f"model.flavor = {model.flavor!r} is unknown; {hint}")
    names = tuple(f.name for f in dataclasses.fields(LlamaArgs) if f.name not in ("seq_len", "tie_embeddings"))
    overrides = {name: getattr(model, name) for name in names if getattr(model, name)}
    flavor = FLAVORS[model.flavor]
    if "n_heads" in overrides and "n_kv_heads" not in overrides and flavor.n_kv_heads == flavor.n_heads:
        overrides["n_kv_heads"] = overrides["n_heads"]
    overrides.setdefault("vocab_size", -(-vocab_size // _VOCAB_MULTIPLE) * _VOCAB_MULTIPLE)
    if model.tie_embeddings != "flavor":
        overrides["tie_embeddings"] = model.tie_embeddings == "yes"
    args = dataclasses.replace(flavor, seq_len=seq_len, **overrides)
    _validate_args(args, names, vocab_size)
    return args


def _validate_args(args: LlamaArgs, names: tuple[str, ...], vocab_size: int) -> None:
    for name in names:
        if getattr(args, name) < 0:
            raise ConfigError(
                f"model.{name} = {getattr(args, name)}: expected a positive number, or 0 for the flavor's default"
            )
    for name, limit in (("n_layers", MAX_LAYERS), ("dim", MAX_DIM)):
        if getattr(args, name) > limit:
            raise ConfigError(
                f"model.{name} = {getattr(args, name)}: expected at most {limit:,}; choose a smaller model"
            )
    if args.dim % args.n_heads:
        raise ConfigError(
            f"model.dim = {args.dim} isn't a multiple of model.n_heads = {args.n_heads}; change one of them"
        )
    if args.n_heads % args.n_kv_heads:
        raise ConfigError(
            f"model.n_heads = {args.n_heads} isn't a multiple of model.n_kv_heads = {args.n_kv_heads}; change one of "
            "them"
        )
    if args.head_dim % 2:
        raise ConfigError(
            f"model.dim / model.n_heads = {args.dim} / {args.n_heads} = {args.head_dim} is odd; rotary embeddings "
            "require an even head dimension"
        )
    if args.vocab_size < vocab_size:
        raise ConfigError(
            f"model.vocab_size = {args.vocab_size} is less than the corpus vocabulary size {vocab_size}; set it to at "
            f"least {vocab_size}, or to 0 to follow the corpus"
        )


def make_model(
    model: config.Model,
    vocab_size: int,
    seq_len: int,
    tokenizer: Corpus | str = "",
    lora: config.LoRA | None = None,
) -> nn.Module:
    """Create the configured model: a Llama on the meta device, or an initialized transformers model on the CPU.

    `lora` adds an adapter to a transformers model. See `build` for the other arguments.

    Raises:
        ConfigError: See `build` and `build_transformers`.
        DataError: The pretrained weights don't match the config or the corpus.
    """
    if model.name == "llama3":
        return build(model, vocab_size, seq_len, tokenizer)
    if has_weights(local_path(model.path)):
        check_tokenizer(model.path, tokenizer)
    built = build_transformers(model, vocab_size, seq_len)
    return Adapted(built, lora) if lora and lora.rank else built


def from_seed(model: config.Model) -> config.Model:
    """Return a copy of a model config that initializes from the seed instead of loading pretrained weights.

    This is for callers that load other weights afterwards.
    """
    directory = local_path(model.path, weights=False)
    return dataclasses.replace(
        model, weights="", path=str(directory / CONFIG_FILE) if directory.is_dir() else model.path
    )


def build(model: config.Model, vocab_size: int, seq_len: int, tokenizer: Corpus | str = "") -> Llama:
    """Create the configured Llama on the meta device. Call `init_weights` to materialize it.

    Args:
        model: The `[model]` section.
        vocab_size: See `model_args`.
        seq_len: See `model_args`.
        tokenizer: The corpus, whose tokenizer must match that of any pretrained weights; see `check_tokenizer`.

    Raises:
        ConfigError: See `model_args`.
        DataError: `model.weights` doesn't match the config or the corpus.
    """
    args = model_args(model, vocab_size, seq_len)
    with torch.device("meta"):
        built = Llama(args)
    built.block_attention = model.block_attention
    if model.weights:
        weights = HFWeights(local_path(model.weights))
        built.start = PretrainedWeights(weights, args)
        check_tokenizer(model.weights, tokenizer)
        built.facts = {"model.weights": weights.hash()}
    return built


def check_keeps_documents_apart(model: nn.Module) -> None:
    """Check that a model can keep documents that are packed into one sequence from attending to each other.

    Raises:
        ConfigError: The model's `forward` has no `documents` parameter, or information leaks between documents.
    """
    if "documents" not in inspect.signature(model.forward).parameters:
        raise ConfigError(
            f"data.document_mask: {type(model).__name__} doesn't support document masking; implement forward(tokens, "
            "documents=None), or disable data.document_mask"
        )
    if isinstance(model, Transformers) and not model.keeps_documents_apart():
        raise ConfigError(
            f"data.document_mask: {type(model.causal).__name__} leaks information between packed documents; disable "
            "data.document_mask, or use another model"
        )


def read_batch(batch: Tensor, document_mask: bool) -> tuple[Tensor, Tensor, Tensor | None]:
    """Split a batch of samples into model inputs, next-token targets and document indices.

    The batch's token ids carry loss and end-of-document flags; see `outlast.trainer.marks`.

    Args:
        batch: int64 [B, T + 1].
        document_mask: Whether attention and targets are confined to each document.

    Returns:
        tokens: int64 [B, T].
        targets: int64 [B, T], the next tokens; `IGNORE` where a token is excluded from the loss or belongs to another
            document.
        documents: int64 [B, T], the index of each token's document within its sequence; None without `document_mask`.
    """
    ids = marks.token(batch)
    in_loss = marks.is_target(batch[:, 1:])
    documents = None
    if document_mask:
        ends = marks.is_last(batch[:, :-1])
        documents = ends.cumsum(1) - ends
        in_loss = in_loss & (ends == 0)
    return ids[:, :-1], ids[:, 1:].where(in_loss, IGNORE), documents


def num_parameters(model: nn.Module) -> int:
    """Return the number of trainable parameters, counting tied ones once."""
    return sum(p.numel() for p in model.parameters() if p.requires_grad)


def flops_per_token(model: nn.Module, seq_len: int) -> int:
    """Return the FLOPs per token of a forward and backward pass, excluding recomputation.

    Each weight of a matrix product counts 6 (4 if frozen), and attention counts 12 per position and per element of the
    heads' width in all layers. This is the convention of PaLM (Chowdhery et al. 2022, https://arxiv.org/abs/2204.02311,
    appendix B), which counts attention to all `seq_len` positions although half are masked. Embedding lookups are free,
    a tied embedding counts as the output projection, and experts count as if each token passed through all of them.
    """
    products = [m for m in model.modules() if not isinstance(m, nn.Embedding)]
    matrices = {p for m in products for p in m.parameters(recurse=False) if p.dim() > 1}
    matmul_flops = sum((6 if p.requires_grad else 4) * p.numel() for p in matrices)
    return matmul_flops + 12 * getattr(model, "attention_width", 0) * seq_len


def token_loss(logits: Tensor, targets: Tensor, count: int | None = None) -> tuple[Tensor, int]:
    """Compute the summed cross-entropy. Unlike means, sums can be added across microbatches.

    Args:
        logits: [B, T, V] of any float dtype; the loss is computed in float32.
        targets: int64 [B, T]; entries equal to `IGNORE` are excluded.
        count: The number of targets that aren't ignored, if already known.

    Returns:
        The summed loss in nats (fp32 scalar), and the number of targets.
    """
    loss = F.cross_entropy(logits.flatten(0, 1).float(), targets.flatten(), ignore_index=IGNORE, reduction="sum")
    return loss, count_targets(targets) if count is None else count


def count_targets(targets: Tensor) -> int:
    """Return the number of target tokens that count toward the loss, that is, those not equal to `IGNORE`."""
    return int((targets != IGNORE).sum())
