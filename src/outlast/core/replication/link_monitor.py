"""The measurements of a rank's network that the protocol asks for; see `protocol/links/`."""

from functools import partial
from typing import Any

from outlast.core.engine.engine import Engine
from outlast.core.replication.connection import Connection
from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol.links.measurements import ExchangeTraffic, PayloadSizes, ProbeResult
from outlast.core.replication.transfer.snapshot_cache import max_update_bytes
from outlast.utils.host.sockets import is_loopback


class LinkMonitor:
    """Measures all-reduces, and probes paths.

    The speed of a link decides who takes part only in synchronous training over TCP between hosts, and with outlast's
    lighthouse, which a group can leave without delaying the others. Otherwise this group reports no sizes.
    """

    def __init__(self, engine: Engine, connection: Connection) -> None:
        self._engine = engine
        self._connection = connection
        self._transport = connection.links.transport
        ft = engine.config.fault_tolerance
        self._has_other_hosts = not is_loopback(ft.host)
        self._uses_rates = self._has_other_hosts and engine.sync.is_synchronous and ft.process_group != "nccl"
        self._packing_totals = (0, 0)

    def update_sizes(self) -> None:
        """Tell the protocol the sizes of what this rank sends. The state grows in the first update."""
        connection = self._connection
        if not (self._uses_rates and connection.lighthouse.client.remembers):
            return
        state_bytes = connection.step_recovery.state_bytes
        if (sizes := connection.protocol.links.sizes) and sizes.state_bytes == state_bytes:
            return
        accumulator = self._engine.workload.accumulator
        update_bytes = max(1, accumulator.mean_bytes)
        num_cached = max_update_bytes(state_bytes, update_bytes, slow_link=False) // update_bytes
        connection.protocol.links.sizes = PayloadSizes(
            accumulator.term_bytes, accumulator.reduction.num_chunks, update_bytes, state_bytes, num_cached
        )

    def measure_exchange(self, wait_us: int) -> ExchangeTraffic | None:
        """Return what this rank has sent since the last all-reduce, given how long it has waited for this one."""
        transport = self._transport
        if transport is None or transport.size == 1:
            return None
        sent = transport.measure_rate()
        totals = transport.packer.offered_bytes, transport.packer.saved_bytes
        offered, saved = (now - before for now, before in zip(totals, self._packing_totals, strict=True))
        self._packing_totals = totals
        return ExchangeTraffic(sent, round(100 * (1 - saved / max(offered, 1))), wait_us)

    def probe(self, request: effects.ProbePaths) -> ProbeResult:
        """Probe the paths from rank 0, and return the result on all ranks. Its rates are one rank's share of them."""
        connection = self._connection
        ranks = self._engine.ranks
        probe = connection.links.probe
        if probe is None or not self._has_other_hosts:
            return ProbeResult()

        def measure() -> dict[str, Any]:
            return vars(probe.measure(request.members, request.num_bytes * ranks.size))

        phase = partial(connection.heartbeat.phase, connection.timeouts.phase)
        with phase():
            fields = ranks.wait_first(measure, connection.timeouts.heartbeat, phase)
        for key in ("send_rates", "receive_rates"):
            fields[key] = {name: max(1, rate // ranks.size) for name, rate in fields[key].items()}
        return ProbeResult(**fields)
