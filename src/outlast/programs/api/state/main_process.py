"""What only a script's main process has: its values, and the saved models that the store still lacks."""

import socket
from collections.abc import Mapping, Sequence
from typing import Any

import xxhash

from outlast.config.context.launch_context import launch_context
from outlast.config.context.placement import Local
from outlast.core.engine.workload import MainProcess
from outlast.programs.api.state.loop_state import CustomLoopState
from outlast.programs.state.tracking.ownership import summarize
from outlast.utils.files.file_heartbeat import boot_id
from outlast.utils.messages.formatting import join_some


class ScriptMainProcess(MainProcess):
    """Adds the leader's files and `LeaderState` to the reports of `MainValues`, and describes what a follower lacks.

    Args:
        state: The script's training state.
        is_synchronous: See `MainValues.receive`.
    """

    def __init__(self, state: CustomLoopState, is_synchronous: bool) -> None:
        self._state = state
        self._values = state.tracker.main
        self._is_synchronous = is_synchronous
        outputs = launch_context.plan.outputs
        self._has_other_disks = bool(outputs) and not isinstance(launch_context.plan.placement, Local)
        self._disk = xxhash.xxh64_hexdigest(f"{boot_id()} {socket.gethostname()} {outputs}".encode(errors="replace"))
        """Equal for the groups of one launcher."""
        self._files = ""
        """The files that the leader's last report has named, unless they are on a follower's own disk."""

    def report(self) -> Mapping[str, Any] | None:
        if not (values := self._values.report()):
            return None
        report: dict[str, Any] = {"values": values}
        if self._values.is_main:
            report["leader"] = {"state": self._state.leader_state.text, "disk": self._disk, "files": self._unstored()}
        return report

    def _unstored(self) -> str:
        if not self._has_other_disks:
            return ""
        from outlast.launch.outputs.hooks import unstored_models  # only a run with a store loads its code

        return join_some(unstored_models())

    def receive(self, reports: Sequence[Mapping[str, Any]], has_peers: bool) -> None:
        self._state.tracker.receive([report["values"] for report in reports], has_peers, self._is_synchronous)
        if not (leader := next((report["leader"] for report in reports if "leader" in report), None)):
            return
        if leader["state"]:
            self._state.adopt_leader_state(leader["state"])
        self._files = leader["files"] if self._values.is_main or leader["disk"] != self._disk else ""

    def value_names(self) -> Sequence[str]:
        return self._values.names()

    @property
    def is_informed(self) -> bool:
        has_just_healed = self._state.is_healed and self._state.tracker.loaded is not None
        return self._values.is_current and not has_just_healed

    @property
    def lacks(self) -> str:
        if self._values.is_main or not (self._values.lacking or self._files):
            return ""
        return " and ".join(filter(None, [summarize(self._values.lacking), self._files]))

    @property
    def unreported(self) -> str:
        if self._values.is_current or not self._is_synchronous:  # rounds can't return to a checkpoint
            return ""
        return summarize(self._values.names())

    @property
    def lacks_values(self) -> bool:
        return bool(self._values.lacking)

    @property
    def is_irreplaceable(self) -> bool:
        return self._values.is_main and bool(self._files or self._values.unsent_names() or self._unstored())
