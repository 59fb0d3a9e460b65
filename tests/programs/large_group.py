"""Rank 0 of a group of 1,000, whose other ranks are torch's fake process group. Run by `outlast launch`.

It writes the sizes of its largest quorum request and its largest collective to the file in its argument.
"""

import json
import os
import sys
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.testing._internal.distributed.fake_pg import FakeStore

import outlast
from outlast.core.checkpoint.tensor_files import CheckpointTensors
from outlast.core.replication.lighthouse.client import LighthouseClient

RANKS, PARAMETERS = 1000, 723  # as many parameters as Llama 3 70B has
largest = {"request": 0, "collective": 0}


def measure(owner: Any, name: str, key: str, size_of: Any) -> None:
    """Record in `largest[key]` the largest size that `size_of` finds in the arguments of a function."""
    function = getattr(owner, name)

    def measured(*args: Any, **kwargs: Any) -> Any:
        if (size := size_of(*args)) > largest[key]:
            largest[key] = size
            Path(sys.argv[1]).write_text(json.dumps(largest))
        return function(*args, **kwargs)

    setattr(owner, name, measured)


measure(LighthouseClient, "quorum", "request", lambda _, member, *rest: member.ByteSize())
measure(dist, "all_gather", "collective", lambda parts, *_: sum(part.nbytes for part in parts))
for name in ("all_reduce", "broadcast"):
    measure(dist, name, "collective", lambda tensor, *_: tensor.nbytes)
os.environ |= {"WORLD_SIZE": str(RANKS), "LOCAL_WORLD_SIZE": "8"}
dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=RANKS)
dist.new_group = lambda **_: dist.group.WORLD
dist.ProcessGroup.set_timeout = lambda *_: None
CheckpointTensors.write = lambda *_: []  # the other ranks have no plans to gather

torch.manual_seed(0)
model = nn.ParameterList(torch.randn(2) for _ in range(PARAMETERS))
optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
with outlast.run("run", model, optimizer, steps=2, microbatches=1) as run:
    for step in run:
        for _ in step:
            torch.cat([*model]).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
