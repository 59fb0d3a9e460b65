"""Real groups pack their messages, send pieces early and round their gradients, with the bits of one group."""

import json

import pytest
from cases import in_release
from forked import outlast

from outlast.audit import audit
from outlast.core.events import read_events

SCRIPT = """
import json, os, pathlib, time, pytest, torch, outlast
from listeners import treat_loopback_as_a_network
from outlast.core.gradients.float.early_pieces import EarlyPieces

treat_loopback_as_a_network(pytest.MonkeyPatch())
start, early = EarlyPieces._start, []
EarlyPieces._start = lambda self, transfer, own: early.append(own is not None) or start(self, transfer, own)

torch.manual_seed(0)
model, inputs = torch.nn.Linear(201, 201), torch.randn(96, 8, 201)
optimizer, scaler = torch.optim.SGD(model.parameters(), 0.1), torch.amp.GradScaler("cpu")
with outlast.run("run", model, optimizer, scaler, steps=8, microbatches=4) as run:
    for step in run:
        for microbatch in step:
            time.sleep(0.05)
            with torch.autocast("cpu", torch.bfloat16):
                loss = model(inputs[microbatch.number]).square().mean()
            scaler.scale(loss * (float("inf") if microbatch.number == 21 else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        seen = dict(scale=scaler.get_scale(), early=sum(early))
        if connection := getattr(run._engine.coordinator, "connection", None):
            seen["saved"] = connection.links.transport.packer.saved_bytes
            seen["percent"] = connection.splitting.meter._packed_percent
        pathlib.Path(f"{os.getpid()}.json").write_text(json.dumps(seen))
"""


def train(tmp_path, groups: int, codec: str) -> tuple[str, list[dict]]:
    """Return the final digest, and what each group has seen."""
    directory = tmp_path / f"{codec}-{groups}"
    directory.mkdir()
    (directory / "train.py").write_text(SCRIPT)
    flags = f"--groups={groups}", f"--fault_tolerance.min_replica_size={groups}", f"--fault_tolerance.codec={codec}"
    done = outlast("launch", "train.py", "--data-parallel=1", *flags, "--run-dir=run", "--page=off", cwd=directory)
    assert done.returncode == 0, done.stdout + done.stderr
    seen = [json.loads(file.read_text()) for file in directory.glob("*.json")]
    return audit(read_events(directory / "run")).final_digest, seen


@pytest.mark.parametrize("codec", ["int8", *in_release("bf16", "fp32")])
def test_two_groups_send_fewer_bytes_and_have_the_bits_of_one(tmp_path, codec: str) -> None:
    digest, seen = train(tmp_path, 2, codec)
    assert digest == train(tmp_path, 1, codec)[0]
    assert codec == "fp32" or digest != train(tmp_path, 1, "fp32")[0]
    assert len(seen) == 2 and any(group["early"] for group in seen) and any(group["saved"] for group in seen)
    assert all(30 < group["percent"] < 45 for group in seen), "all know what packing leaves of a piece"
    assert {group["scale"] for group in seen} == {2.0**15}, "the overflow has reached the scaler"
