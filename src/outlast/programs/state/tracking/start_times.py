"""Keeps the time since a reading such as `began = time.time()` growing through a restart.

A restarted script reads the clock anew above its loop, but gets the durations that earlier processes have computed from
their readings. So its reading is moved back by the time that has been trained, and those durations go on growing.
"""

from collections.abc import Collection, Mapping, Sequence

from outlast.programs.state.tracking.objects import Kind, assign
from outlast.programs.state.tracking.ownership import CLOCKS
from outlast.programs.state.tracking.program import TrackedProgram


class StartTimes:
    """The variables and attributes that seemed to hold a reading of a clock when the loop began.

    Args:
        program: The program, once it has its initial snapshot.
    """

    def __init__(self, program: TrackedProgram) -> None:
        self._program = program
        self._readings = {
            entry.name_of(key): (entry, key, value, clock)
            for entry in program.initial.entries.values()
            if entry.kind in (Kind.VARIABLES, Kind.OBJECT) and not entry.sample_of
            for key, value in entry.contents.items()
            if type(value) is float and (clock := program.clocks.clock_before_loop(value))
        }

    def export(self) -> dict[str, tuple[float, float]]:
        """Return by name each value that this process has read, and the seconds since the run's reading."""
        readings = self._readings.items()
        return {name: (value, CLOCKS[clock]() - entry.contents[key]) for name, (entry, key, value, clock) in readings}

    def restore(self, stored: Mapping[str, Sequence[float]], changed: Collection[str]) -> None:
        """Give the readings the ages from `export`, except those whose names training has `changed`."""
        for name, (entry, key, value, clock) in self._readings.items():
            if name not in stored or name in changed or not self._program.is_tracked(name):
                continue
            stored_value, age_s = stored[name]
            if stored_value != value:  # otherwise, it is a constant that only resembles a reading
                entry.contents[key] = CLOCKS[clock]() - age_s
                assign(entry.value, key, entry.contents[key])
        self._program.frames.write()
