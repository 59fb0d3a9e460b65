"""The sections of the built-in trainer's config, with each setting's type, default and description.

They extend the core's `Settings`. Imports no torch, so that `outlast --help` and `outlast launch` start quickly.
"""

import dataclasses
import math
from dataclasses import dataclass, field
from typing import Any, Literal, Self

from outlast.config.fault_tolerance import FaultToleranceSettings
from outlast.config.field_metadata import TRAJECTORY, if_changed, trajectory
from outlast.config.settings import (
    DEFAULT_CHECKPOINT_INTERVAL,
    CheckpointSettings,
    JobSettings,
    ParallelismSettings,
    Settings,
    TrainingSettings,
    leaf_values,
    marked_values,
)
from outlast.config.store_urls import absolute_location
from outlast.config.trainer_entry_points import DEFAULT_TRAINER
from outlast.trainer.config.hub_ids import absolute_or_hub_id
from outlast.utils.messages.credentials import has_credential_name, is_credential_setting


def lora(default: Any) -> Any:
    """Return a dataclass field that must match on resume, but only in runs that train a LoRA adapter."""
    return field(default=default, metadata={**TRAJECTORY, "lora": True})


def _field_order(names: str) -> type[object]:
    """Return a base class that fixes the order of a dataclass's fields, and so of its positional arguments."""
    return dataclasses.make_dataclass("FieldOrder", [(name, object) for name in names.split()], frozen=True)


_TrainingOrder = _field_order(
    "steps seq_len local_batch_size global_batch_size accumulation mixed_precision_param max_norm seed deterministic "
    "require_deterministic tf32"
)
_ConfigOrder = _field_order(
    "job model lora data training optimizer lr_scheduler parallelism activation_checkpoint compile checkpoint "
    "validation fault_tolerance outer_optimizer metrics profiling"
)


@dataclass(frozen=True)
class Job(JobSettings):
    """The run directory, trainer class and callbacks."""

    trainer: str = trajectory(DEFAULT_TRAINER)
    """Trainer class, as module:Class. The working directory is searched first. Short form: `--trainer`. See `outlast
    docs frameworks`.
    """
    callbacks: tuple[str, ...] = ()
    """Callback classes that are notified of steps and evaluations, as module:Class. Comma-separated as a flag."""


@dataclass(frozen=True)
class Model:
    """The model architecture and initial weights. Sizes left at 0 are taken from `flavor`."""

    name: Literal["llama3", "hf"] = trajectory("llama3")
    """Model family. "hf": any causal language model from Hugging Face transformers, specified by `path`."""
    path: str = ""
    """Model source for "hf": a config.json, a directory that contains one, or a Hugging Face Hub id to download, such
    as distilbert/distilgpt2 or NAME@REVISION. Training starts from the weights in the directory or on the Hub; without
    weights, from a random initialization.
    """
    flavor: str = trajectory("debug")
    """Model size preset: demo, debug, 100M, 1B, 8B, 70B or 405B."""
    vocab_size: int = trajectory(0)
    """Vocabulary size of the embedding. 0: the corpus's vocabulary size, rounded up to a multiple of 64."""
    dim: int = trajectory(0)
    """Hidden size (the width of the residual stream)."""
    n_layers: int = trajectory(0)
    """Number of transformer blocks."""
    n_heads: int = trajectory(0)
    """Number of query heads."""
    n_kv_heads: int = trajectory(0)
    """Number of key and value heads (grouped-query attention)."""
    ffn_dim: int = trajectory(0)
    """Hidden size of the SwiGLU feed-forward layer."""
    tie_embeddings: Literal["flavor", "yes", "no"] = trajectory("flavor")
    """Tie the weights of the embedding and the output head. "flavor": follow the preset."""
    rope_theta: float = trajectory(0.0)
    """Base of the rotary position embedding (RoPE)."""
    rope_factor: float = trajectory(0.0)
    """RoPE scaling factor for long wavelengths, as in Llama 3.1 and later. 1: no scaling."""
    norm_eps: float = trajectory(0.0)
    """Epsilon of the RMSNorm layers."""
    weights: str = ""
    """Pretrained Llama weights to start from: a directory or Hugging Face Hub id with a config.json and safetensors
    files. `outlast import` writes a matching config. A resumed run needs the same weights, but they may have moved.
    """
    block_attention: bool = if_changed(False)
    """On CPUs, compute attention in blocks and skip most masked positions. Faster for 256 to 1024 tokens, and much
    faster on long sequences with `data.document_mask`. It changes rounding, so it can't be switched during a run.
    Incompatible with `compile.enable`.
    """


@dataclass(frozen=True)
class LoRA:
    """LoRA fine-tuning with peft, for `model.name = "hf"`. The base weights from `model.path` stay frozen."""

    rank: int = lora(0)
    """Rank of the LoRA matrices; 8 to 64 is typical. 0: disable LoRA and train all weights."""
    alpha: int = lora(8)
    """LoRA scaling: the adapter's output is multiplied by alpha / rank."""
    dropout: float = lora(0.0)
    """Dropout probability on the adapter's inputs."""
    modules: tuple[str, ...] = lora(())
    """Names of the modules to adapt, such as ["q_proj", "v_proj"]. Comma-separated as a flag. "all-linear": every
    linear layer except the output head. Empty: peft's default for the architecture, usually the attention projections.
    """


@dataclass(frozen=True)
class Data:
    """The training data."""

    path: str = ""
    """Tokenized dataset from `outlast prepare`: a directory, or a URL such as s3://bucket/corpus (downloaded once).
    Empty: the source code of the Python standard library, prepared and cached on first use.
    """
    tokenizer: str = ""
    """Hugging Face tokenizer JSON that the corpus must have been prepared with. Empty: use the corpus's tokenizer."""
    document_mask: bool = trajectory(False)
    """Mask attention and loss across document boundaries within a sequence."""
    whole_documents: bool = trajectory(False)
    """Pack only complete documents into each sequence and pad the rest, instead of splitting documents between
    sequences. Always on for corpora prepared for fine-tuning.
    """
    mix: tuple[str, ...] = ()
    """Several corpora with sampling weights, instead of `path`: ["code/=0.7", "books/=0.3"]. Comma-separated as a flag.
    Each corpus has its own epochs.
    """
    skip_batches: str = if_changed("")
    """Global batches to leave out, such as "41330:41340,41400" (both ends included), numbered as the steps of a run
    that skips nothing. Later data moves up; step numbers and the learning rate schedule are unaffected. `outlast
    branch` sets it. For synchronous training only.
    """

    def weights(self) -> dict[str, float]:
        """Return the sampling weight of each corpus, by path.

        Raises:
            ValueError: `mix` is malformed, or is combined with `path`.
        """
        out: dict[str, float] = {}
        for part in self.mix:
            path, _, text = part.rpartition("=")
            try:
                weight = float(text)
            except ValueError:
                weight = 0.0
            if not (path and 0 < weight < math.inf) or path in out:
                raise ValueError(f"mix = {part!r}: expected PATH=WEIGHT with a weight above 0, each path once")
            out[path] = weight
        if out and self.path:
            raise ValueError(f"path = {self.path!r} and mix are both set: expected only one of them")
        return out or {self.path: 1.0}

    check = weights


@dataclass(frozen=True)
class Training(TrainingSettings, _TrainingOrder):
    """Run length, batch sizes, precision and device."""

    steps: int = trajectory(200)
    seq_len: int = trajectory(256)
    """Sequence length in tokens."""
    local_batch_size: int = trajectory(4)
    """Sequences per rank in each forward pass. The microbatch size is this times the number of ranks per group."""
    global_batch_size: int = trajectory(24)
    """Sequences per step, regardless of how many groups are alive. Must be a multiple of the microbatch size."""
    mixed_precision_param: Literal["float32", "bfloat16"] = trajectory("float32")
    """Dtype of matrix multiplications and all-gathered parameters. Gradient reductions, master weights and optimizer
    state stay in float32.
    """
    max_norm: float = trajectory(1.0)
    """Clip gradients to this global L2 norm. 0: no clipping."""
    seed: int = trajectory(0)
    """Random seed for weight initialization and data order."""
    tf32: bool = trajectory(False)
    """Allow TF32 (a 10-bit mantissa) in float32 matrix multiplications on GPUs, which is several times faster."""
    min_unit_ms: float = 0.0
    """Minimum duration of a microbatch in milliseconds. Slows down a tiny model for timing experiments."""


@dataclass(frozen=True)
class Optimizer:
    """The optimizer and its hyperparameters."""

    name: Literal["AdamW", "Muon"] = trajectory("AdamW")
    """Optimizer to use. "Muon": Muon for the matrices in the transformer blocks, and AdamW for the rest."""
    lr: float = trajectory(8e-4)
    """Peak learning rate. If unset, it is 2e-5 when fine-tuning pretrained weights, and 2e-4 with LoRA."""
    beta1: float = trajectory(0.9)
    """AdamW's decay rate for the first moment."""
    beta2: float = trajectory(0.95)
    """AdamW's decay rate for the second moment."""
    eps: float = trajectory(1e-8)
    """Epsilon added to AdamW's denominator."""
    weight_decay: float = trajectory(0.1)
    """Decoupled weight decay. Applies to matrices, but not to norm weights or biases."""
    decay_embeddings: bool = trajectory(True)
    """Also apply weight decay to the embedding, and to the output head if it is tied."""
    momentum: float = trajectory(0.95)
    """Muon's momentum factor."""
    muon_lr_factor: float = trajectory(1.0)
    """Muon's learning rate as a multiple of `lr`. Its updates are scaled to match AdamW's, so 1 is a good start."""


@dataclass(frozen=True)
class LRScheduler:
    """The learning rate schedule: linear warm-up, an optional constant phase, then decay until the last step."""

    warmup_steps: int = trajectory(20)
    """Number of linear warm-up steps."""
    decay_type: Literal["linear", "cosine", "sqrt", "constant"] = trajectory("cosine")
    """Shape of the decay. "sqrt" drops fastest at the start; "constant" disables decay."""
    decay_ratio: float = trajectory(1.0)
    """Fraction of all steps spent decaying at the end of the run; until then the rate stays at its peak. 0.2 with
    "sqrt" or "linear" gives the usual warmup-stable-decay (WSD) schedule. 1: decay over all steps after the warm-up.
    """
    min_lr_factor: float = trajectory(0.1)
    """Final learning rate, as a fraction of the peak."""


@dataclass(frozen=True)
class Checkpoint(CheckpointSettings):
    """Checkpointing and resuming."""

    interval: int = DEFAULT_CHECKPOINT_INTERVAL


@dataclass(frozen=True)
class FaultTolerance(FaultToleranceSettings):
    """Fault-tolerant training with several replica groups. Timeouts default to multiples of `detection`."""

    recheck: float = 0.005


@dataclass(frozen=True)
class Validation:
    """Validation loss on held-out data. All groups share the work, and the result doesn't depend on which are alive."""

    enable: bool = False
    """Run validation on the initial weights, every `interval` steps, and at the end."""
    interval: int = 100
    """Steps between validations."""
    samples: int = 64
    """Number of validation sequences. The same ones are used every time."""
    path: str = ""
    """Validation corpus created by `outlast prepare`. Empty: hold out sequences from the training corpus."""
    prompts: tuple[str, ...] = ()
    """Prompts to generate text from at each validation. The output goes to samples.md in the run directory and to
    TensorBoard. Comma-separated as a flag.
    """
    prompt_tokens: int = 100
    """Number of tokens to generate for each prompt."""


@dataclass(frozen=True)
class Parallelism(ParallelismSettings):
    """How the model is sharded across the ranks of a replica group."""

    reshard_after_forward: bool = True
    """Free a block's all-gathered parameters between its forward and backward passes. Saves memory at the cost of one
    more all-gather per block. Results are bitwise identical either way.
    """
    keep_gathered_mb: int = 64
    """Memory budget, in MB of float32 parameters, for keeping the last transformer blocks unsharded between forward and
    backward. At least one block is kept. On CPUs, the blocks of the built-in Llama that fit are all-gathered in one
    collective.
    """


@dataclass(frozen=True)
class ActivationCheckpoint:
    """Activation checkpointing: recompute activations in the backward pass instead of storing them."""

    mode: Literal["none", "selective", "full"] = trajectory("none")
    """What to recompute. "selective": everything except matrix multiplications and attention. "full": entire blocks.
    Results are bitwise identical unless `compile.enable` is set.
    """


@dataclass(frozen=True)
class Compile:
    """Compilation with torch.compile."""

    enable: bool = trajectory(False)
    """Compile each transformer block. Faster after seconds to minutes of compilation, but changes rounding."""


@dataclass(frozen=True)
class Metrics:
    """Logging and metrics."""

    log_freq: int = 10
    """Steps between log lines."""
    digest_every: int = 10
    """Steps between SHA-256 digests of the weights and optimizer state. 0: only at the end."""
    evaluate_every: int = 0
    """Steps between calls of a custom trainer's `Trainer.evaluate`. 0: only at the end."""
    enable_tensorboard: bool = True
    """Write TensorBoard logs to the run directory."""
    enable_wandb: bool = False
    """Log to Weights & Biases, as one run for all groups. Requires `pip install wandb`. With WANDB_MODE=offline, the
    logs stay in the run directory.
    """
    wandb_project: str = "outlast"
    """Weights & Biases project name."""
    backends: tuple[str, ...] = ()
    """Custom metric loggers, as module:Class. See `outlast docs frameworks`."""
    peak_tflops: float = 0.0
    """Peak TFLOPS of one rank's device, used to compute model FLOPs utilization (MFU). 0: look it up by GPU name; MFU
    is not reported for CPUs or unknown GPUs.
    """


@dataclass(frozen=True)
class Profiling:
    """Profiling of a few steps with torch.profiler. The trace is written to RUN/profile."""

    enable: bool = False
    """Record a profiler trace. Profiled steps are slower, but their results are bitwise identical."""
    first_step: int = 10
    """First step to profile. The earliest steps of a run are unusually slow."""
    steps: int = 3
    """Number of steps to profile."""
    group: int = 0
    """Replica group to profile."""
    rank: int = 0
    """Rank to profile within the replica group `profiling.group`."""


@dataclass(frozen=True)
class Config(Settings, _ConfigOrder):
    """The complete configuration of a run of the built-in trainer."""

    job: Job = field(default_factory=Job)
    model: Model = field(default_factory=Model)
    lora: LoRA = field(default_factory=LoRA)
    data: Data = field(default_factory=Data)
    training: Training = field(default_factory=Training)
    optimizer: Optimizer = field(default_factory=Optimizer)
    lr_scheduler: LRScheduler = field(default_factory=LRScheduler)
    parallelism: Parallelism = field(default_factory=Parallelism)
    activation_checkpoint: ActivationCheckpoint = field(default_factory=ActivationCheckpoint)
    compile: Compile = field(default_factory=Compile)
    checkpoint: Checkpoint = field(default_factory=Checkpoint)
    validation: Validation = field(default_factory=Validation)
    fault_tolerance: FaultTolerance = field(default_factory=FaultTolerance)
    metrics: Metrics = field(default_factory=Metrics)
    profiling: Profiling = field(default_factory=Profiling)

    @property
    def adapter(self) -> LoRA:
        """The `lora` section, or a disabled one if a custom config class defines an unrelated section of that name."""
        return self.lora if isinstance(self.lora, LoRA) else LoRA()

    def units(self, ranks: int = 1) -> int:
        """Return the number of microbatches per step, with `ranks` ranks per group."""
        return self.training.global_batch_size // (self.training.local_batch_size * ranks)

    def own_units(self, ranks: int = 1) -> int:
        """Return the microbatches per optimizer step: all of them, or one group's share in semi-synchronous mode."""
        return self.fault_tolerance.share_of(self.units(ranks))

    def for_storage(self) -> Self:
        """Return the config as it is stored with checkpoints. Its input paths are absolute too."""
        d = self.data
        m = self.model
        mix = tuple(f"{absolute_location(path)}={weight}" for path, _, weight in (p.rpartition("=") for p in d.mix))
        return dataclasses.replace(
            super().for_storage(),
            model=dataclasses.replace(m, path=absolute_or_hub_id(m.path), weights=absolute_or_hub_id(m.weights)),
            data=dataclasses.replace(
                d, path=absolute_location(d.path), mix=mix, tokenizer=absolute_or_hub_id(d.tokenizer)
            ),
            validation=dataclasses.replace(self.validation, path=absolute_location(self.validation.path)),
        )


# Older custom trainers may define their own section `lora`.
_BUILTIN_KEYS = {key for key, _ in leaf_values(Config()) if not key.startswith("lora.")}


def trajectory_fields(c: Config) -> dict[str, Any]:
    """Return the settings that affect the trained weights, by `section.key`.

    Fields of custom sections are assumed to do so unless their metadata has `trajectory: False`, or they are
    credentials, which any restart may set or replace.
    """
    return {
        key: value
        for key, value, marks in marked_values(c)
        if marks.get("trajectory", key not in _BUILTIN_KEYS) and (c.adapter.rank or not marks.get("lora"))
        if not (is_credential_setting(key, value) or (value in ("", None) and has_credential_name(key)))
    }
