"""The timeouts of a fault-tolerant job, derived from `fault_tolerance.detection`."""

from dataclasses import dataclass

from outlast.config.fault_tolerance import FaultToleranceSettings


@dataclass(frozen=True)
class Timeouts:
    """Timeouts and intervals in seconds, all derived from the heartbeat timeout, `fault_tolerance.detection`."""

    heartbeat: float  # silence after which the lighthouse drops a member
    heartbeat_interval: float  # interval between heartbeats
    join: float  # wait for a quorum before a warning names the missing groups
    quorum_request: float  # wait for the lighthouse to answer, or for the other groups at the end of the run
    busy_member: float  # the lighthouse's wait for a live member that requests no quorum; clients wait longer
    leader: float  # wait for the return of a leader that has something which no other group has
    connect: float  # rendezvous of a new process group
    exchange: float  # an all-reduce in which no data passes, once all groups have entered it
    min_microbatch: float  # lower bound on the time that a microbatch may take before heartbeats stop
    first_microbatch: float  # the same for the first microbatch, which has no earlier timing
    phase: float  # startup, healing, computing a digest, or checkpointing
    lighthouse: float  # retry an unreachable lighthouse before giving up
    rank_collective: float  # a collective within a group, after which the other ranks count as lost
    microbatch: float  # a microbatch, after which the group counts as hung
    early_kill: bool  # whether a peer's progress may shorten the microbatch timeout

    @classmethod
    def from_config(cls, config: FaultToleranceSettings) -> "Timeouts":
        """Derive all fault-tolerance timeouts from the `[fault_tolerance]` config section."""
        beat = config.detection_s

        def wait(given_ms: int | None, beats: int) -> float:
            return given_ms / 1000 if given_ms else beats * beat

        # In semi-synchronous mode, a rejoining group waits for the current round to end, and links are slow.
        is_semi_sync = bool(config.semi_sync_method)
        join = wait(config.join_timeout_ms, 240 if is_semi_sync else 20)
        return cls(
            heartbeat=beat,
            heartbeat_interval=beat / 5,
            join=join,
            quorum_request=join + 10 * beat,
            # A group that makes no progress stops its heartbeats, so one that still sends them is worth a long wait.
            busy_member=wait(config.join_timeout_ms, 1200),
            leader=max(5.0, 3 * beat),
            connect=4 * beat,
            exchange=wait(config.process_group_timeout_ms, 120 if is_semi_sync else 20),
            min_microbatch=2 * beat,
            first_microbatch=240 * beat,
            phase=240 * beat,
            lighthouse=1200 * beat,
            rank_collective=1200 * beat,
            microbatch=wait(config.microbatch_timeout_ms, 1800),
            early_kill=not config.microbatch_timeout_ms,
        )
