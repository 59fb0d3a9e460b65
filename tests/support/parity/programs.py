"""Training programs as plain values, and the Hypothesis strategy that generates them."""

import json
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Any

import xxhash
from hypothesis import strategies as st
from simgpu.device import DEVICE

from parity.optimizers import OPTIMIZERS, SCHEDULERS

FRONTENDS = ("run", "epochs", "transformers", "lightning", "trainer")
LOOPS = ("run", "epochs")
"""The custom loops: over numbered microbatches, and over the epochs of a loader with plain backward passes."""
STEPS = 5
HAS_SPARSE = DEVICE == "cpu"
"""The simulated GPU has no sparse tensors."""
LOSS_SCALES = (1.0, 1e-12, 1e9, 1e-6, 1e4)
FP16_LOSS_SCALES = (1.0, 1e-2, 30.0)
"""With the scaler of `Workload`, these overflow in some steps."""


@dataclass(frozen=True, repr=False)
class Program:
    """A small training program. `Workload` builds it, and a frontend trains it. Steps count from 1."""

    frontend: str = "run"
    optimizer: str = "SGD"
    options: dict[str, Any] = field(default_factory=dict)
    """Arguments of the optimizer."""
    scheduler: str | None = None
    body: str = "mlp"
    """First layer: mlp, conv, embedding or sparse (an embedding with sparse gradients)."""
    strided: bool = False
    """Convolutions are channels_last, and matrices are column-major."""
    dtype: str = "float32"
    """Also: autocast, fp16 (with a GradScaler), complex (one layer is complex64) and mixed (float64 heads)."""
    norm: str | None = None
    """BatchNorm (batch, cumulative, twice, or late: in eval mode before `change_step`), instance or spectral."""
    tied: bool = False
    dropout: bool = False
    second_module: bool = False
    free_parameter: bool = False
    """The optimizer has a parameter that is in no module."""
    extra_state: bool = False
    """The model has a buffer and `get_extra_state()`, which change after each update and enter the loss."""
    heads: int = 1
    """Each microbatch uses one head. The model has one more, which is never used."""
    microbatches_per_head: int = 1
    scales: list[float] = field(default_factory=lambda: [1.0])
    """Loss scale of each head, repeated as needed."""
    later_scale: float | None = None
    """Loss scale of all heads from `change_step` on."""
    hook: str | None = None
    """clamp and shrink are tensor hooks; mask edits `p.grad` after accumulation."""
    clip: str | None = None
    average: str | None = None
    """ema is an `AveragedModel`; teacher is a frozen layer that follows a trained one and enters the loss."""
    freezing: str | None = None
    """What happens to the first layer: always (frozen), or freeze, unfreeze or add_group at `change_step`."""
    change_step: int = 2
    change_after_update: bool = False
    """Freezing changes after that step's update instead of before its microbatches."""
    zero_grad: str = "after"
    """When gradients are cleared: after or before the step, or `in_place` with `set_to_none=False`."""
    microbatches: int = 1
    batch_size: int = 2
    targets: list[int] = field(default_factory=lambda: [4])
    """Number of targets of each sample, repeated as needed. Microbatches are weighted by it."""
    weighted: bool = True
    """False: each microbatch counts the same."""
    epoch_batches: int | None = None
    """Microbatches in an epoch. None: the run is one epoch."""
    short_batch: bool = False
    """An epoch's last microbatch lacks a sample."""
    stream: str | None = None
    """The data is an `IterableDataset`: plain, or stateful if it has `state_dict()`."""
    phases: int = 1
    """Loops over each step's microbatches, each with an update of its own."""
    variables: bool = False
    """The loss depends on variables of the script: one that updates change, and one that microbatches carry."""
    schedules_epochs: bool = False
    """The scheduler steps after each epoch."""
    handwritten: bool = False
    """The script updates the weights itself, without an optimizer."""
    breaks: str | None = None
    """The script leaves each epoch after its second step (epoch), or ends the run with `break` (run)."""
    heal_step: int = 1
    """A joining group receives the state after this step."""
    stop_step: int = 2
    """The run is stopped after this step, and resumed."""
    replays: bool = False
    """The joining group replays the donor's updates up to `stop_step` instead of computing them."""
    folds: bool = False
    """Gradients are accumulated during backward. It isn't generated: the checks run each program both ways."""
    shares: int = 0
    """The number of shares of float accumulation, or 0 for exact accumulation. See `with_shares`."""

    def __repr__(self) -> str:
        return f"Program({', '.join(f'{name}={getattr(self, name)!r}' for name in self.differences(Program()))})"

    def differences(self, other: "Program") -> list[str]:
        """Return the names of the fields in which two programs differ."""
        return [f.name for f in fields(self) if getattr(self, f.name) != getattr(other, f.name)]

    @property
    def clip_threshold(self) -> float:
        return 0.2 * self.scales[0]

    @property
    def has_whole_shares(self) -> bool:
        """Whether the program does something for which groups can't split its shares."""
        return self.body == "sparse" or self.dtype == "complex" or self.hook == "mask"

    def choice(self, what: str) -> bool:
        """Return an arbitrary but reproducible decision about how to check this program."""
        return bool(xxhash.xxh3_64_intdigest(f"{what} {self.to_json()}".encode()) % 2)

    def with_shares(self) -> "Program":
        """Return this program with float accumulation, in an arbitrary but reproducible number of shares."""
        counts = [count for count in range(1, self.microbatches + 1) if self.microbatches % count == 0]
        return replace(self, shares=counts[xxhash.xxh3_64_intdigest(self.to_json().encode()) % len(counts)])

    @property
    def run_options(self) -> dict[str, bool]:
        """The arguments of `outlast.run` that say how gradients are accumulated."""
        return {"accumulate_in_backward": self.folds, "exact": not self.shares}

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> "Program":
        return cls(**json.loads(text))


def optimizers_for(frontend: str) -> list[str]:
    """Return the optimizers that a frontend can drive."""
    unsupported = {
        "run": (),
        "epochs": (),
        "lightning": (),
        "transformers": ("LBFGS", "SparseAdam"),  # it passes no closure, and takes the norm of each gradient
        "trainer": ("LBFGS",),
    }
    usable = [name for name, spec in OPTIMIZERS.items() if spec.dense or HAS_SPARSE]
    return [name for name in usable if name not in unsupported[frontend]]


@st.composite
def programs(draw: st.DrawFn, frontend: str, optimizer: str | None = None) -> Program:
    """Generate a program that is valid in plain PyTorch, or in the plain framework. Choices shrink to the first."""

    def pick(*choices: Any, when: bool = True) -> Any:
        return draw(st.sampled_from(choices)) if when else choices[0]

    is_loop, has_callbacks, has_epochs = frontend in LOOPS, frontend != "trainer", frontend == "epochs"
    has_loader = frontend not in ("run", "trainer")
    handwritten = pick(False, False, False, True, when=has_epochs and not optimizer)
    name = optimizer or ("SGD" if handwritten else pick(*optimizers_for(frontend)))
    options = pick(*OPTIMIZERS[name].variants())
    is_static = name == "SGD" and {"fused", "momentum"} <= options.keys()  # it creates all buffers in its first step
    is_flat = name == "LBFGS"  # it concatenates views of all gradients, in one parameter group
    is_sparse_only = not OPTIMIZERS[name].dense
    bodies = ["mlp", "conv", "embedding", *["sparse"] * (HAS_SPARSE and frontend != "transformers")]
    body = "sparse" if is_sparse_only else pick(*bodies)
    freezings = [
        "always",
        *["freeze", *["unfreeze"] * (not is_static)] * has_callbacks,
        *["add_group"] * (has_callbacks and not is_flat),
    ]
    freezing = pick(None, None, *freezings, when=not is_sparse_only)
    schedulers = [s for s in SCHEDULERS if is_loop or s != "ReduceLROnPlateau"]
    if freezing == "add_group":  # the other schedulers keep a list with one entry per group
        scheduler = pick("StepLR", "ExponentialLR")
    else:
        scheduler = pick(None, *schedulers, when=has_callbacks)
    microbatches, heads, heal_step = pick(1, 2, 3, 4), pick(1, 2, 3, when=not is_static), pick(*range(1, STEPS - 1))
    has_half = not (name == "SGD" and options.get("fused"))  # torch 2.13's CPU kernel leaves 16-bit momentum undefined
    half = ["bfloat16", *["mixed"] * (not is_flat)] * has_half
    # A scaler passes no closure. If it skips the first step of a fused SGD, torch 2.13 leaves the momentum undefined.
    has_scaler = has_callbacks and not (is_flat or handwritten or is_static)
    dtype = pick("float32", "float64", "autocast", *half, *["complex"] * (not is_flat), *["fp16"] * 2 * has_scaler)
    loss_scales = FP16_LOSS_SCALES if dtype == "fp16" else LOSS_SCALES
    clips_by_value = (is_loop or frontend == "lightning") and dtype != "complex"
    can_clip = body != "sparse" and not (frontend == "lightning" and dtype == "fp16" and options.get("fused"))
    has_empty = frontend == "run" and microbatches > 1
    spectral = ["spectral"] * (microbatches == 1 and has_callbacks)  # with more it advances once per step
    batch_size = pick(2, 1)
    epoch_batches = pick(None, 2 * microbatches, microbatches + 1, *[2 * microbatches + 1] * is_loop, when=has_loader)
    return Program(
        frontend=frontend,
        optimizer=name,
        options=options,
        scheduler=None if handwritten else scheduler,
        body=body,
        strided=pick(False, True, when=not is_flat),
        dtype=dtype,
        norm=pick(None, None, "batch", "cumulative", "twice", "late", "instance", *spectral * 2),
        tied=pick(False, True, when=not is_sparse_only),
        dropout=pick(False, True),
        second_module=pick(False, True),
        free_parameter=pick(False, True, when=(is_loop and not handwritten) or frontend == "lightning"),
        extra_state=pick(False, True, when=has_callbacks),
        heads=heads,
        microbatches_per_head=pick(1, microbatches, 2 * microbatches, when=heads > 1),
        scales=[pick(*loss_scales) for _ in range(pick(1, heads))],
        later_scale=pick(None, None, None, *loss_scales),
        hook=pick(None, "shrink", "mask", *["clamp"] * has_callbacks),
        clip=pick(None, "norm", *["value"] * clips_by_value, when=can_clip),
        average=pick(None, "teacher", *["ema"] * is_loop, when=has_callbacks),
        freezing=freezing,
        change_step=pick(2, 3, 4),
        change_after_update=pick(False, True, when=freezing not in (None, "always")),
        zero_grad=pick("after", "before", *["in_place"] * (not handwritten), when=is_loop),
        microbatches=microbatches,
        batch_size=batch_size,
        targets=pick([4], [1, 4, 2], *[[3, 0, 1, 4, 2]] * has_empty),
        weighted=frontend not in ("lightning", "epochs") and pick(True, False, when=has_callbacks),
        epoch_batches=epoch_batches,
        short_batch=pick(False, True, when=bool(epoch_batches) and batch_size > 1),
        stream=pick(None, None, "plain", "stateful", when=has_loader),
        phases=pick(1, 2, when=has_epochs),
        variables=pick(False, True, when=has_epochs),
        schedules_epochs=pick(False, True, when=has_epochs),
        handwritten=handwritten,
        breaks=pick(None, "run", *["epoch"] * bool(epoch_batches), when=has_epochs),
        heal_step=heal_step,
        stop_step=pick(*range(heal_step + 1, STEPS)),
        replays=pick(False, True),
    )
