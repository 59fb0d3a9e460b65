"""What a launcher does for its journal for as long as it runs."""

import os
import threading
import time
from contextlib import suppress

from outlast.launch.outputs.disk import scan, traceless_paths
from outlast.launch.outputs.journal import HEARTBEAT_S, Journal

JOURNAL_SLACK_BYTES = 64 << 10
"""The journal is compacted once it has doubled in size, and gained this much more."""


def open_journal(journal: Journal) -> None:
    """Record that a launch has begun, and maintain the journal from now on."""
    journal.note_launch()
    threading.Thread(target=_maintain, args=(journal,), name="journal", daemon=True).start()


def _maintain(journal: Journal) -> None:
    """Keep showing that this launcher is running, and rewrite the journal if it is bloated or lacks records."""
    compacted_bytes = 0
    while True:
        time.sleep(HEARTBEAT_S)
        with suppress(OSError):
            os.utime(journal.file)
        with suppress(OSError):  # the disk may still be full
            if journal.has_overflowed or journal.file.stat().st_size > 2 * compacted_bytes + JOURNAL_SLACK_BYTES:
                history = journal.read()
                disk = scan(journal, history)
                ctimes_ns = [file.ctime_ns for file in (*disk.files, *disk.run_files)]
                journal.rewrite(ctimes_ns, traceless_paths(history, disk))
                compacted_bytes = journal.file.stat().st_size
