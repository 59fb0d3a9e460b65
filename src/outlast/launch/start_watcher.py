"""The launcher's part in starting a script again at a rank's request; see `outlast.launch.replicas.start_requests`."""

from collections.abc import Callable

from outlast.launch.command_line.options import LaunchOptions
from outlast.launch.command_line.script_defaults import follow_start
from outlast.launch.event_loop import EventLoop
from outlast.launch.replicas.replica_pool import ReplicaPool
from outlast.launch.replicas.start_requests import Variables
from outlast.programs.records.script_start import read_start, write_start
from outlast.utils.messages.formatting import pluralize

MAX_NAMED = 5
"""The line about a script's variables names at most this many."""


class StartWatcher:
    """Ends the groups when one of their ranks asks for another start, and starts them as that rank needs.

    Args:
        loop: The launcher's event loop.
        pool: Its groups, which haven't started yet.
        start: Starts the groups again. It is given the launch's options if those have changed.
    """

    def __init__(self, loop: EventLoop, pool: ReplicaPool, start: Callable[[LaunchOptions | None], None]) -> None:
        self._loop = loop
        self._pool = pool
        self._start = start
        self._record = read_start(loop.run_dir)
        """The run's record as it was when the groups were started."""
        self._request: Variables | None = None

    @property
    def is_waiting(self) -> bool:
        """Whether the groups are being ended."""
        return self._request is not None

    def poll(self) -> None:
        """End or start the groups, if that is due."""
        if self._request is None:
            requests = (member.output.requests.request for group in self._pool.groups for member in group.members)
            self._request = next((request for request in requests if request is not None), None)
            if self._request is not None:
                self._pool.dismiss()
        if self._request is not None and not self._pool.is_active():
            variables, self._request = self._request, None
            if variables:
                self._start_with_variables(variables)
            else:
                self._start_with_new_record()

    def _start_with_variables(self, variables: Variables) -> None:
        names = ", ".join(sorted(variables)[:MAX_NAMED])
        if len(variables) > MAX_NAMED:
            names += f" and {pluralize(len(variables) - MAX_NAMED, 'other variable')}"
        self._loop.log(f"the script sets {names} before it imports torch, so starting it again with that")
        if self._record:  # the rank may have counted its threads and GPUs, which the variables can change
            write_start(self._loop.run_dir, self._record)
        self._pool.restart_fork_server(variables)
        self._start(None)

    def _start_with_new_record(self) -> None:
        self._record = read_start(self._loop.run_dir)
        assert self._record
        self._start(follow_start(self._pool.options, self._record))
