"""A trainer that flips one bit of a weight in one group.

The file `RUN.flip` holds the group, the step and the parameter's name, and is deleted once the bit has flipped. An
optional fourth word is either "always", to flip the bit again after every restart, or a pattern such as "g*", to send
SIGTERM to the matching groups after the flip.
"""

import json
import os
import signal

import torch
from torch import Tensor

from outlast.core.checkpoint import state_dict
from outlast.trainer import Trainer

state_dict._SLICE = 64  # as in a large model, the lineage takes thousands of steps to cover all state
UNUSED_BYTE = 250


class Flips(Trainer):
    def batch(self, samples: range) -> Tensor:
        fault_file = self.run_dir.with_suffix(".flip")
        try:
            group, step, name, *extra = fault_file.read_text().split()
        except FileNotFoundError:  # a peer may delete it at any moment
            return super().batch(samples)
        due = self._outlast_engine.plan is not None and self.step == int(step) and not getattr(self, "flipped", False)
        if due and self.config.fault_tolerance.replica_id == int(group):
            self.flipped = True
            if extra != ["always"]:
                fault_file.unlink()
            with torch.no_grad():
                weight = self.model.get_parameter(name)
                weight[UNUSED_BYTE if "embed" in name else 5].view(torch.int32)[3] ^= 1 << 20
            if extra and extra != ["always"]:
                for log in self.run_dir.glob(f"events/{extra[0]}.*.jsonl"):
                    os.kill(json.loads(log.read_text().splitlines()[0])["pid"], signal.SIGTERM)
        return super().batch(samples)
