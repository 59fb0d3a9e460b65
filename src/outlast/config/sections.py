"""The config sections, with each setting's type, default and description.

Imports no torch, so that `outlast --help` and `outlast launch` start quickly.
"""

import dataclasses
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, TypeVar

from outlast.config.alerts import Alerts
from outlast.config.fault_tolerance import FaultTolerance, OuterOptimizer
from outlast.config.field_metadata import if_changed, lora, trajectory

DEFAULT_TRAINER = "outlast.trainer:Trainer"


@dataclass(frozen=True)
class Job:
    """The run directory, trainer class and callbacks."""

    run_dir: str = ""
    """Run directory, for events, logs, checkpoints and metrics. An existing run is resumed. Empty: create
    runs/NAME-TIME.
    """
    trainer: str = trajectory(DEFAULT_TRAINER)
    """Trainer class, as module:Class. The working directory is searched first. Short form: `--trainer`. See `outlast
    docs extending`.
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
class Training:
    """Run length, batch sizes, precision and device."""

    steps: int = trajectory(200)
    """Total number of optimizer steps."""
    seq_len: int = trajectory(256)
    """Sequence length in tokens."""
    local_batch_size: int = trajectory(4)
    """Sequences per rank in each forward pass. The microbatch size is this times the number of ranks per group."""
    global_batch_size: int = trajectory(24)
    """Sequences per step, regardless of how many groups are alive. Must be a multiple of the microbatch size."""
    accumulation: Literal["exact", "float"] = trajectory("exact")
    """How microbatch gradients are accumulated. "exact": in int64, which is bitwise identical in any order. "float": in
    fp32, which is slightly faster and uses the same samples, but whose rounding depends on which groups took part.
    """
    mixed_precision_param: Literal["float32", "bfloat16"] = trajectory("float32")
    """Dtype of matrix multiplications and all-gathered parameters. Gradient reductions, master weights and optimizer
    state stay in float32.
    """
    max_norm: float = trajectory(1.0)
    """Clip gradients to this global L2 norm. 0: no clipping."""
    seed: int = trajectory(0)
    """Random seed for weight initialization and data order."""
    deterministic: bool = trajectory(True)
    """Use only deterministic algorithms on GPUs. Some are slower. An operation that has none gets a warning, and
    the run is then not reproducible. CPUs are always deterministic.
    """
    require_deterministic: bool = False
    """Exit at an operation that has no deterministic kernel. The flag `--training.deterministic` turns this on too."""
    tf32: bool = trajectory(False)
    """Allow TF32 (a 10-bit mantissa) in float32 matrix multiplications on GPUs, which is several times faster."""
    max_skipped_steps: int = trajectory(10)
    """Abort the run after this many consecutive updates were skipped because of non-finite gradients."""
    device: Literal["auto", "cpu", "cuda"] = "auto"
    """Device to train on. "auto": a GPU if one is available."""
    threads: int = 0
    """CPU threads per rank. 0: divide the cores among the ranks on this host."""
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
class Checkpoint:
    """Checkpointing and resuming."""

    enable: bool = True
    """Checkpoint the model, optimizer and step, and resume from the newest complete checkpoint."""
    interval: int = 100
    """Steps between checkpoints. The last step is always checkpointed."""
    async_mode: Literal["async", "disabled"] = "async"
    """How checkpoints are written. "async": copy the state at a step boundary and write the copy in the background.
    "disabled": block training until the write finishes.
    """
    keep_latest_k: int = 3
    """Number of most recent complete checkpoints to keep. 0: keep all."""
    keep_every: int = 0
    """Permanently keep the first checkpoint at or after each multiple of this many steps. 0: disabled."""
    keep_best: bool = False
    """Also keep the checkpoint with the lowest validation loss."""
    store: str = ""
    """Remote store that checkpoints are uploaded to in the background, and that hosts resume from: s3://bucket/mine,
    any other fsspec URL, or a directory. Empty: no store.
    """
    max_unsaved_steps: int = 0
    """Abort the run after this many steps without a successful checkpoint. Until then, failed writes are retried while
    training continues. 0: ten times `interval`.
    """
    stop_grace_s: float = 25.0
    """Seconds allowed after SIGTERM or Ctrl-C to finish the current step and write a checkpoint. After half of this
    time, a replica group stops waiting for the other groups to finish the step.
    """
    allow_change: tuple[str, ...] = ()
    """Settings that may differ from those of the checkpoint being resumed, such as optimizer.lr; "corpus" for
    different training data; or "code" for an edited trainer. Short form: --allow-change KEY.
    """
    load_step: int = -1
    """Resume from the checkpoint of this step, and move later ones to rolled-back/. It takes effect once, so restarts
    of the same command keep their progress. -1: the newest checkpoint."""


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
class Parallelism:
    """How the model is sharded across the ranks of a replica group."""

    data_parallel_shard_degree: int = -1
    """Number of ranks that the model is sharded across (FSDP2). -1: all ranks of the group."""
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
    """Custom metric loggers, as module:Class. See `outlast docs extending`."""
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
class Config:
    """The complete configuration of a run."""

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
    outer_optimizer: OuterOptimizer = field(default_factory=OuterOptimizer)
    metrics: Metrics = field(default_factory=Metrics)
    profiling: Profiling = field(default_factory=Profiling)
    alerts: Alerts = field(default_factory=Alerts)

    @property
    def adapter(self) -> LoRA:
        """The `lora` section, or a disabled one if a custom config class defines an unrelated section of that name."""
        return self.lora if isinstance(self.lora, LoRA) else LoRA()

    def units(self, ranks: int = 1) -> int:
        """Return the number of microbatches per step, with `ranks` ranks per group."""
        return self.training.global_batch_size // (self.training.local_batch_size * ranks)

    def own_units(self, ranks: int = 1) -> int:
        """Return the microbatches per optimizer step: all of them, or one group's share in semi-synchronous mode."""
        f = self.fault_tolerance
        return self.units(ranks) // (f.groups if f.semi_sync_method else 1)


C = TypeVar("C", bound=Config)

_BUILTIN_FIELDS = {
    f"{s.name}.{f.name}": f
    for s in dataclasses.fields(Config)
    for f in dataclasses.fields(getattr(Config(), s.name))
    if s.name != "lora"  # older custom trainers may define their own section of this name
}


def _leaves(c: Config) -> Iterator[tuple[str, dataclasses.Field[Any], Any]]:
    """Yield the `section.key` name, the field and the value of every setting."""
    for section in dataclasses.fields(c):
        part = getattr(c, section.name)
        for f in dataclasses.fields(part) if dataclasses.is_dataclass(part) else ():
            yield f"{section.name}.{f.name}", f, getattr(part, f.name)


def leaf_values(c: Config) -> Iterator[tuple[str, Any]]:
    """Yield the `section.key` name and the value of every setting."""
    return ((name, value) for name, _, value in _leaves(c))


def with_values(c: C, values: Mapping[str, Any]) -> C:
    """Return a config with other values for some settings, by `section.key`, as JSON has them. Ignore other keys."""
    for name in [name for name, _ in leaf_values(c) if name in values]:
        (section, _, key), value = name.partition("."), values[name]
        part = dataclasses.replace(getattr(c, section), **{key: tuple(value) if isinstance(value, list) else value})
        c = dataclasses.replace(c, **{section: part})
    return c


def trajectory_fields(c: Config) -> dict[str, Any]:
    """Return the settings that affect the trained weights, by `section.key`.

    Fields of custom sections are assumed to do so unless their metadata has `trajectory: False`.
    """
    out: dict[str, Any] = {}
    for name, f, value in _leaves(c):
        is_unused = (
            (f.metadata.get("semi_sync") and not c.fault_tolerance.semi_sync_method)
            or (f.metadata.get("sparseloco") and not c.fault_tolerance.is_sparse)
            or (f.metadata.get("lora") and not c.adapter.rank)
            or (f.metadata.get("if_changed") and value == f.default)
        )
        if not is_unused and f.metadata.get("trajectory", name not in _BUILTIN_FIELDS):
            out[name] = list(value) if isinstance(value, tuple) else value  # as after a JSON round trip
    return out


UNSAID: dict[str, Any] = {"lora.rank": 0} | {
    key: f.default for key, f in _BUILTIN_FIELDS.items() if f.metadata.get("if_changed")
}
"""Settings that are recorded in a checkpoint's run fingerprint only when used, with the value that absence implies."""


def is_fixed(key: str) -> bool:
    """Return whether a setting can never change on resume, because it determines tensor shapes or the data position."""
    fixed = {"training.global_batch_size", "job.trainer", "fault_tolerance.semi_sync_method"}
    return key in fixed | {"lora.rank", "lora.modules"} or key.startswith("model.")
