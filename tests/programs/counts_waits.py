"""A `Trainer` with small chunks that records the host's waits for the simulated GPU in `waits-GROUP.json`."""

import json
import threading
import traceback
from collections import Counter
from pathlib import Path

from simgpu.library import on_host_wait

from outlast.core.gradients.exact import sum_buffer
from outlast.trainer import Trainer

sum_buffer.PIECE_BYTES["cuda"] = 1 << 17
LISTED_SEPARATELY = ("wait_for_previous", "slice_digest", "run_unit")
"""A wait inside one of these functions counts toward the first of them, and any other toward its thread."""


class CountsWaits(Trainer):
    def train(self) -> None:
        self.records: list[dict] = []
        super().train()
        Path(f"waits-{self.config.fault_tolerance.replica_id}.json").write_text(json.dumps(self.records))

    def train_step(self) -> None:
        self.num_computed, waits = 0, list[str]()

        def record() -> None:
            functions = {frame.f_code.co_name for frame, _ in traceback.walk_stack(None)}
            thread = threading.current_thread().name.partition("_")[0].partition(" of ")[0]
            waits.append(next((name for name in LISTED_SEPARATELY if name in functions), thread))

        with on_host_wait(record):
            super().train_step()
        chunks = self.sums.buffer.num_chunks
        self.records.append({"microbatches": self.num_computed, "chunks": chunks, "waits": Counter(waits)})

    def run_unit(self, unit: int) -> None:
        self.num_computed += 1
        super().run_unit(unit)
