"""The `[fault_tolerance]` and `[outer_optimizer]` config sections. Imports no torch."""

from dataclasses import dataclass
from typing import Literal

from outlast.config.field_metadata import if_changed, semi_sync, sparseloco, trajectory
from outlast.config.ports import parse_ports, split_public_address

METHODS = {
    "diloco": "outlast.core.semisync.diloco:DiLoCo",
    "local_sgd": "outlast.core.semisync.local_sgd:LocalSGD",
    "sparseloco": "outlast.core.semisync.sparseloco:SparseLoCo",
}
"""Maps `fault_tolerance.semi_sync_method` to the class of the outer update; see docs/guides/semi-sync.md."""
MAX_UNITS = 10_000
"""Maximum microbatches per step. The lighthouse's 4 MiB messages and the accumulator's headroom are sized for it."""
MAX_LEASED = 1_000_000
"""Maximum microbatches per semi-synchronous round, over all groups. Each quorum assigns them to the groups."""
REPLICA_IDS_PER_LAUNCHER = 100
"""Size of the range of replica ids that each launcher gets when several launchers share a run."""


@dataclass(frozen=True)
class FaultToleranceSettings:
    """Fault-tolerant training with several replica groups. Timeouts default to multiples of `detection`."""

    enable: bool = False
    """Train as one of several replica groups."""
    replica_id: int = 0
    """Id of this replica group."""
    group_size: int = 2
    """Expected number of replica groups. More may join, and fewer may be alive."""
    min_replica_size: int = 1
    """Minimum number of replica groups required to commit a step."""
    process_group: Literal["gloo", "nccl"] = "gloo"
    """Backend for communication between replica groups. "gloo" stands for TCP connections, which are tested against
    group failures, and also work with models on GPUs. "nccl" is faster, needs one GPU per rank and a private network,
    and has not been tested on GPUs yet.
    """
    process_group_timeout_ms: int | None = None
    """Timeout for a cross-group all-reduce in which no data passes, once all groups have entered it. Default: 20 times
    `detection`, or 120 times in semi-synchronous training, whose links are slower.
    """
    detection: Literal["lan", "wan"] | float = "lan"
    """Heartbeat timeout: seconds of silence after which a replica group is dropped; "lan" is 0.5 and "wan" is 2. It
    applies to networks and hosts that fail silently. A crashed process is detected immediately, and the time limits for
    computation adapt to earlier timings.
    """
    join_timeout_ms: int | None = None
    """How long the lighthouse waits for a group that sends heartbeats but is busy, for example with an evaluation or a
    semi-synchronous round. A group that makes no progress stops sending heartbeats. Default: 1200 times `detection`. A
    manually started lighthouse has its own option for this.
    """
    microbatch_timeout_ms: int | None = None
    """How long a microbatch may run before its group is killed as hung and restarted; each such kill doubles the limit.
    Default: 1800 times `detection`, or as little as 20 times once another group has taken over the work. For a
    script with its own loops: the least time without progress after which it is killed, by default 10 minutes."""
    lighthouse: str = ""
    """Lighthouse URL: http://host:port, or https:// for TLS. Default: TORCHFT_LIGHTHOUSE, else http://localhost:29510."""
    host: str = "127.0.0.1"
    """Address on which this group listens. Other hosts must reach it, directly or through `public_address`."""
    interface: str = ""
    """Network interface (such as eth0) whose address is used as `host`, so that all hosts can share one config.
    With a list (eth0,eth1), `host` is on the first, and a host's ranks take one each, in turn, for gradients and heals.
    """
    port_range: str = ""
    """TCP ports on which this host listens for other hosts, such as 30000-30002 or 30000,30005. It needs one for each
    rank, and one for the launcher's lighthouse. Empty: the ports that Vast.ai or RunPod maps, or else any ports.
    """
    public_address: str = ""
    """Address at which other hosts reach this one through NAT or `docker -p`, such as 203.0.113.7. If the ports differ
    too, add one for each of `port_range`, in order: 203.0.113.7:41000-41002. It changes the default of `detection` to
    "wan". Empty: the launcher of a pool reads Vast.ai's or RunPod's variables, unless `host` or `interface` is set.
    """
    encrypt: bool = True
    """Encrypt the gradients and the state that groups send to other hosts, if the job has an OUTLAST_TOKEN. Turn it off
    on all hosts to save CPU time on a fast private network. Only holders of the token can connect in either case.
    """
    mixed_hardware: bool = if_changed(False)
    """Let groups with different GPU or CPU types train together in synchronous mode. After each update, a group whose
    state differs from the leader's receives that state. The groups stay identical, but the run isn't reproducible. It
    may be turned on when a run resumes. See `outlast docs gpus`.
    """
    divide_evaluation: bool = True
    """Divide the batches of a transformers, TRL or Lightning evaluation among the groups. Turn it off if a batch has
    an effect that outlast can't observe, such as a file that native code writes. See `outlast docs frameworks`.
    """

    recheck: float | None = None
    """Fraction of microbatches that a second group recomputes to detect silent data corruption, in synchronous
    training. All groups recheck in the same step, so this is also about the fraction of time that it adds. A faulty
    host is identified and quarantined, and the affected steps are recomputed. 1 rechecks every microbatch, so that no
    corrupted step is ever committed; 0 disables rechecks. A script's default is 0.
    """
    max_rollback_s: float = 3600.0
    """Seconds of training that may be repeated to remove all unchecked work of a host that proves faulty. If that would
    take longer, only its work since its last passed recheck is repeated, and the rest is reported as suspect steps.
    The same limit applies to a rollback that recovers what only a lost leader had.
    """
    codec: Literal["", "fp32", "bf16", "int8", "int4", "e3m0"] = trajectory("")
    """Number format in which groups send their gradients or updates, for a slow link. Synchronous training rounds its
    gradients with "bf16" or "int8", which need float accumulation; see `outlast docs operations`. In semi-synchronous
    training, empty means fp32, or int8 with `should_quantize`. SparseLoCo uses it only for vectors, and defaults to
    int8.
    """

    # The remaining fields, and [outer_optimizer], apply only to semi-synchronous training.
    semi_sync_method: str = semi_sync("")
    """Semi-synchronous method for slow links, "diloco", "local_sgd" or "sparseloco": groups train independently and
    synchronize periodically. Empty: synchronous training, which all-reduces gradients at every step. See
    `outlast docs semi-sync`.
    """
    sync_steps: int = semi_sync(30)
    """Inner steps between two synchronizations of the same weights (H in the DiLoCo paper)."""
    sync_seconds: float = semi_sync(0.0)
    """Synchronize after at most this many seconds, so that a straggler takes fewer inner steps instead of delaying the
    other groups. 0: no limit.
    """
    num_fragments: int = semi_sync(1)
    """Number of model fragments. They are synchronized one at a time, at even intervals within `sync_steps`."""
    fragment_pattern: Literal["strided", "sequential"] = semi_sync("strided")
    """How transformer blocks are assigned to fragments: every n-th block ("strided") or consecutive blocks."""
    module_fqns_per_model_fragment: tuple[str, ...] = semi_sync(())
    """Space-separated module names for each fragment, instead of `fragment_pattern`: ["tok_embeddings layers.0",
    "layers.1 norm output"].
    """
    fragment_sync_delay: int = semi_sync(0)
    """Inner steps that overlap with a fragment's asynchronous synchronization (τ in Streaming DiLoCo)."""
    fragment_update_alpha: float | None = semi_sync(None)
    """Weight of a group's local parameters when they are mixed with a synchronized fragment (α in Streaming DiLoCo). 0:
    replace the local parameters, which discards their updates during `fragment_sync_delay`. Default: 0.5 with such a
    delay, and otherwise 0.
    """
    should_quantize: bool = semi_sync(False)
    """Quantize the updates that groups send; `codec` selects the format."""
    error_feedback: bool = semi_sync(False)
    """Add the quantization error to the next update that is sent. Costs 4 bytes of memory per parameter. SparseLoCo
    always does.
    """
    density: float = sparseloco(0.02)
    """Fraction of each weight matrix that SparseLoCo sends in a round, at about 1.3 bytes per element sent."""
    error_decay: float = sparseloco(0.9)
    """Factor by which SparseLoCo's unsent updates shrink in each round. 1: they are kept until they are sent."""
    bucket: str = ""
    """Object store (such as s3://bucket/mine) or shared directory through which the groups exchange rounds and heal, so
    that none needs an open port. Empty: groups connect to each other. See `outlast docs semi-sync`.
    """
    outer_device: Literal["model", "cpu"] = "model"
    """Where the outer weights and momentum are stored: on the model's device, or in CPU memory."""

    @property
    def detection_s(self) -> float:
        """`detection` in seconds."""
        return {"lan": 0.5, "wan": 2.0}[self.detection] if isinstance(self.detection, str) else self.detection

    @property
    def ports(self) -> tuple[int, ...]:
        """The ports of `port_range`. Empty if it is empty or malformed."""
        return parse_ports(self.port_range)

    @property
    def public_host(self) -> str:
        """The host of `public_address`. Empty if it is empty or malformed."""
        return split_public_address(self.public_address)[0]

    @property
    def public_ports(self) -> tuple[int, ...]:
        """The port at which other hosts reach each of `ports`."""
        return parse_ports(split_public_address(self.public_address)[1] or self.port_range)

    @property
    def groups(self) -> int:
        """The expected number of replica groups; 1 without fault tolerance."""
        return self.group_size if self.enable else 1

    @property
    def is_sparse(self) -> bool:
        """Whether the method is SparseLoCo."""
        return self.semi_sync_method == "sparseloco"

    @property
    def sent_as(self) -> str:
        """The codec used for outer synchronizations."""
        return self.codec or ("int8" if self.should_quantize or self.is_sparse else "fp32")

    @property
    def round_steps(self) -> int:
        """Inner steps per round. Each round synchronizes one fragment."""
        return self.sync_steps // self.num_fragments

    @property
    def update_alpha(self) -> float:
        """The value of `fragment_update_alpha`, or its default."""
        if self.fragment_update_alpha is not None:
            return self.fragment_update_alpha
        return 0.5 if self.fragment_sync_delay else 0.0

    @property
    def discards_delayed_steps(self) -> bool:
        """Whether a synchronized fragment overwrites the updates that it received while it was being exchanged."""
        return self.fragment_sync_delay > 0 and not self.update_alpha

    def share_of(self, microbatches: int) -> int:
        """Return how many of a step's microbatches an optimizer step has: all, or one semi-synchronous group's."""
        return microbatches // (self.groups if self.semi_sync_method else 1)

    def busy(self, present: int, units: int) -> int:
        """Return how many of `present` groups would receive work, given `units` microbatches per step."""
        if not self.semi_sync_method:
            return min(present, units)
        steps = self.groups * self.round_steps  # total inner steps of a round; a step can't be split
        return -(-steps // -(-steps // present))


@dataclass(frozen=True)
class OuterOptimizer:
    """The optimizer that applies the groups' averaged update to the outer weights in semi-synchronous training."""

    lr: float | None = semi_sync(None)
    """Outer learning rate. Default: automatic, which chooses the rate, the momentum and their warm-up from the numbers
    of rounds and groups when the run begins.
    """
    momentum: float = semi_sync(0.9)
    """Outer momentum factor. 0: no momentum. Applies only if `lr` is set."""
    nesterov: bool = semi_sync(True)
    """Use Nesterov momentum. Applies only if `lr` is set."""
