"""The record of when this process's group has led. It is global, as the trackers' own writers are."""

import time
from dataclasses import dataclass


@dataclass
class Leadership:
    """Whether and since when a group leads.

    Attributes:
        is_leader: Whether the group leads.
        began_us: The Unix time in microseconds at which it last became the leader, or 0 if it never has.
        num_interruptions: Grows whenever another group may have logged.
    """

    is_leader: bool = False
    began_us: int = 0
    num_interruptions: int = 0

    def update(self, is_leader: bool) -> None:
        """Record whether the group leads now."""
        if not is_leader:
            self.num_interruptions += 1
        elif not self.is_leader:
            self.began_us = time.time_ns() // 1000
        self.is_leader = is_leader


leadership = Leadership()
