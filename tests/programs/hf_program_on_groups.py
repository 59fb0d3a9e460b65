"""`python hf_program_on_groups.py NAME`: train one of `hf_programs`, and save its weights and its log."""

import sys
import time
from pathlib import Path
from typing import Any

import torch
from hf_programs import PROGRAMS, SHORT_EPOCHS, on

from outlast.hf import survive


def wait_for_restart(**_: Any) -> None:
    """Wait until the group that was killed is back, so that it heals in mid-epoch."""
    deadline = time.monotonic() + 120
    while sum('"kind":"start"' in log.read_text() for log in Path("run/events").glob("g0.*")) == 1:
        assert time.monotonic() < deadline
        time.sleep(0.02)


trainer = (PROGRAMS | SHORT_EPOCHS)[sys.argv[1]]("out")
trainer.add_callback(on("on_step_begin", wait_for_restart, 4))
survive(trainer).train()
if trainer.is_world_process_zero():
    torch.save([trainer.model.state_dict(), trainer.state.log_history], "result.pt")
