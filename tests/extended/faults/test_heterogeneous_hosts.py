"""Heterogeneous hosts in one semi-synchronous run: different processors, thread counts and numbers of ranks."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import xxhash
from cases import in_full
from in_process_groups import ThreadExchange, ThreadWorld
from runs import Shell, eventually, settings
from torch import Tensor

from outlast.audit import audit
from outlast.config.fault_tolerance import REPLICA_IDS_PER_LAUNCHER
from outlast.core.events import read_events
from outlast.core.gradients.numerics.codec import CODECS, Codec
from outlast.core.semisync import average
from outlast.core.semisync.diloco import DiLoCo
from outlast.core.semisync.sparse_codec import TopKCodec
from outlast.trainer.config import Config

OLD_CPU_ENV = {"ATEN_CPU_CAPABILITY": "default", "OMP_NUM_THREADS": "3"}
"""Makes torch use no vector instructions, and a different number of threads than this process."""


def outer_updates() -> dict[str, str]:
    """Return, for each codec, a hash of the outer weights and momentum after three updates by three groups."""
    numbers = torch.arange(30_000, dtype=torch.float64)
    sent = ((numbers * 0.7310585 % 1 - 0.5) * 2.0 ** (numbers * 7 % 11 - 5)).float().view(3, -1)
    out: dict[str, str] = {}
    for codec in (*CODECS.values(), TopKCodec(0.02)):
        outer, momentum, method = sent[0] * 3, torch.zeros(sent.shape[1]), DiLoCo(Config())
        for weights in ((7, 11, 13), (1, 0, 2**31 + 1), (999_983, 3, 5)):

            def mean(exchange: ThreadExchange, weights: tuple[int, ...] = weights, codec: Codec = codec) -> Tensor:
                flat = sent[exchange.rank].clone()
                average.average_(flat, weights, [(len(flat), codec)], exchange)
                return flat

            method.move(outer, ThreadWorld(3).run(mean)[0], {"momentum": momentum})
        out[codec.name] = xxhash.xxh3_64_hexdigest(torch.stack([outer, momentum]).numpy().tobytes())
    return out


def test_the_outer_update_is_bitwise_identical_on_any_processor() -> None:
    """A multiply-add may be rounded once or twice, depending on the processor, so the update must not contain any."""
    code = f"import json, {__name__} as t; print(json.dumps(t.outer_updates()))"
    env = os.environ | OLD_CPU_ENV | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    done = subprocess.run([sys.executable, "-c", code], env=env, capture_output=True, text=True, check=True)
    assert json.loads(done.stdout.splitlines()[-1]) == outer_updates()


@pytest.mark.parametrize("method", ["diloco", *in_full("sparseloco")])
def test_groups_with_different_ranks_and_processors_train_together(tmp_path: Path, method: str) -> None:
    """Each host draws different initial weights, so all start from one group's. One group is killed and heals."""
    run, env = tmp_path / "run", {"OUTLAST_TOKEN": ""}
    flags = settings(
        training__steps=30,
        training__global_batch_size=8,
        training__min_unit_ms=20,
        fault_tolerance__interface="lo",
        fault_tolerance__group_size=2,
        fault_tolerance__min_replica_size=2,  # neither finishes without the other
        fault_tolerance__semi_sync_method=method,
        fault_tolerance__sync_steps=6,
        fault_tolerance__num_fragments=1,
    )
    line = f"outlast launch --run-dir {run} --with-others --groups 1 {' '.join(flags)}"

    def events_of(kind: str, group: int) -> list[dict[str, object]]:
        events = read_events(run) if (run / "events").exists() else []
        return [e for e in events if e["kind"] == kind and e.get("group") == group]

    first = Shell(tmp_path / "first.out", line, tmp_path, env)
    second = Shell(tmp_path / "second.out", f"{line} --ranks-per-group 2", tmp_path, env | OLD_CPU_ENV, anew=True)
    eventually(lambda: len(events_of("commit", REPLICA_IDS_PER_LAUNCHER)) > 1, "both take part")
    os.kill(int(str(events_of("spawn", REPLICA_IDS_PER_LAUNCHER)[-1]["pid"])), signal.SIGKILL)
    assert (first.end(), second.end()) == (0, 0), first.output() + second.output()
    events = read_events(run)
    report = audit(events)
    assert report.broken == () and report.finished and report.digests_equal
    assert {e["ranks"] for e in events if e["kind"] == "start"} == {1, 2}
    assert (
        events_of("heal", REPLICA_IDS_PER_LAUNCHER)[-1]["life"]
        == events_of("start", REPLICA_IDS_PER_LAUNCHER)[-1]["life"]
    ), "the killed group healed"
