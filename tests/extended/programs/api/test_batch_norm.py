"""BatchNorm's running statistics on real ranks and groups: those of plain PyTorch, on any layout and with kills."""

import os
from pathlib import Path

import torch
from forked import Forked, outlast
from normalized_loop import STEPS, train_plain
from paths import PROGRAMS_DIR
from torch import Tensor

from outlast.audit import audit
from outlast.core.checkpoint import state_dict
from outlast.core.events import read_events
from outlast.errors import EXIT_OK

SCRIPT = str(PROGRAMS_DIR / "normalized_loop.py")


def launch_with_a_kill(directory: Path, *args: str) -> None:
    """Train on two groups, of which one dies in a microbatch, and assert that the run passes the audit."""
    options = ["--groups=2", "--run-dir=run", "--fault_tolerance.min_replica_size=2"]
    faults = {"MOMENTS": "1:4:microbatch", "STRUCK": str(directory)}
    done = outlast("launch", args[0], *options, *args[1:], cwd=directory, **faults)
    assert done.returncode == EXIT_OK, done.stdout + done.stderr
    events = read_events(directory / "run")
    assert any(event["kind"] == "heal" for event in events) and not audit(events).broken


def checkpointed(directory: Path) -> list[Tensor]:
    """Return the running statistics of a run's last checkpoint, layer by layer."""
    saved = state_dict.newest(directory / "run")
    assert saved and saved.step == STEPS
    tensors = sorted(saved.tensors().items(), key=lambda item: (not item[0].startswith("model."), item[0]))
    return [t for name, t in tensors if "running" in name or "batches_tracked" in name]


def plain(microbatches: int) -> list[Tensor]:
    return [t for _, t in sorted(train_plain(microbatches).named_buffers())]


def test_a_custom_loop_is_bitwise_identical_on_sharded_ranks(tmp_path: Path) -> None:
    """With three microbatches on two ranks, one rank's last forward pass is padding, which must not count."""
    commands = {
        "alone": [SCRIPT, "unsharded"],
        "ranks": ["-m", "outlast.torchrun", "--nproc-per-node=2", SCRIPT, "sharded"],
    }
    for name, command in commands.items():
        (directory := tmp_path / name).mkdir()
        out = directory / "out.txt"
        assert Forked([*command, "3"], out, None, os.environ, directory).wait(300.0) == EXIT_OK, out.read_text()
    torch.testing.assert_close(checkpointed(tmp_path / "alone"), plain(3))
    torch.testing.assert_close(checkpointed(tmp_path / "ranks"), checkpointed(tmp_path / "alone"), rtol=0, atol=0)


def test_the_trainer_applies_each_ranks_batch_in_order_through_a_kill(tmp_path: Path) -> None:
    sizes = {"steps": STEPS, "seq_len": 1, "local_batch_size": 8, "global_batch_size": 32, "max_norm": 0}
    flags = [f"--training.{key}={value}" for key, value in sizes.items()]
    launch_with_a_kill(tmp_path, "--trainer=normalized_loop:NormalizedTrainer", "--ranks-per-group=2", *flags)
    torch.testing.assert_close(checkpointed(tmp_path), plain(4))


def test_semi_synchronous_groups_average_the_statistics_of_all_trained_modules(tmp_path: Path) -> None:
    settings = {"semi_sync_method": "local_sgd", "sync_steps": 2, "codec": "int8"}
    flags = [f"--fault_tolerance.{key}={value}" for key, value in settings.items()]
    launch_with_a_kill(tmp_path, SCRIPT, *flags, "--", "unsharded", "4")
    final = [t for _, t in sorted(torch.load(tmp_path / "buffers.pt").items())]
    torch.testing.assert_close(checkpointed(tmp_path), final, rtol=0, atol=0)
    assert final[0] == final[3] > STEPS  # the busiest group's counts, which depend on who made up for the kill
    torch.testing.assert_close(
        [final[i] for i in (1, 2, 4, 5)], [plain(4)[i] for i in (1, 2, 4, 5)], rtol=0.3, atol=0.2
    )
