"""What needs all of DDP's ranks is named once, and works if the advice is followed."""

import json
from pathlib import Path

import torch
from forked import ForkServer
from paths import PROGRAMS_DIR

from outlast.errors import EXIT_OK, EXIT_REFUSED
from tests.system.parity.test_ddp_parity import server as server

SCRIPT = PROGRAMS_DIR / "gathering.py"


def place_of(comment: str) -> str:
    lines = SCRIPT.read_text().splitlines()
    return f"{SCRIPT.name}:{next(number for number, line in enumerate(lines, 1) if line.endswith(comment))}"


def launch(server: ForkServer, directory: Path, program: str, *flags: str, exit_code: int = EXIT_OK) -> list[str]:
    """Launch a program with `--data-parallel 2`, and return the lines of its output."""
    directory.mkdir()
    words = ["-m", "outlast.cli", "launch", SCRIPT, "--run-dir=run", "--page=off", "--data-parallel=2", *flags]
    code, text = server.run(directory, [*words, "--", program])
    assert code == exit_code, text[-5000:]
    return text.splitlines()


def test_a_ported_loop_is_told_of_each_difference_once(server: ForkServer, tmp_path: Path) -> None:
    lines = launch(server, tmp_path / "groups", "loop", "--allow-change=parity")
    rate, batch, count, total = (line for line in lines if "unlike under DDP" in line)
    assert f"{place_of('scales the rate')} reads get_world_size" in rate
    assert f"{place_of('counts the samples')} calls all_reduce" in count and "--ranks-per-group 2" in count
    assert f"{place_of('divides the batch')} reads WORLD_SIZE" in batch
    assert f"{place_of('counts them in the update')} calls all_reduce" in total and "microbatch's count" in total
    assert sum("uses p.grad in a microbatch" in line for line in lines) == 1
    assert any("LambdaLR is sized for 6 steps, but gets at most 3" in line for line in lines)
    assert any(line.endswith("size: 2") for line in lines)


def test_a_prepared_scheduler_is_named(server: ForkServer, tmp_path: Path) -> None:
    (warning,) = (line for line in launch(server, tmp_path / "groups", "accelerate") if "unlike under DDP" in line)
    assert "a prepared scheduler" in warning


def test_a_trainers_gather_is_rejected_and_matches_ddp_in_one_group(server: ForkServer, tmp_path: Path) -> None:
    lines = launch(server, tmp_path / "groups", "trainer", exit_code=EXIT_REFUSED)
    error = next(line for line in lines if f"{place_of('counts the tokens')} calls gather" in line)
    advice = error.partition(": pass ")[2].partition(",")[0].replace(" and ", " ").split()

    faults = ("--groups=2", "--fault_tolerance.min_replica_size=2", "--chaos=kill g0 at step 3")
    lines = launch(server, tmp_path / "ranks", "trainer", *advice, *faults)
    assert not [line for line in lines if "warning:" in line]
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    code, text = server.run(tmp_path, [*torchrun, SCRIPT, "trainer"])
    assert code == EXIT_OK, text[-5000:]
    torch.testing.assert_close(torch.load(tmp_path / "ranks/weights.pt"), torch.load(tmp_path / "weights.pt"))


def test_a_rehearsal_compares_with_the_original_on_real_ranks(server: ForkServer, tmp_path: Path) -> None:
    flags = [
        "--original",
        SCRIPT,
        "--data-parallel=2",
        "--steps=6",
        "--whole-epochs",
        "--json",
        "--allow-change=parity",
    ]
    code, text = server.run(tmp_path, ["-m", "outlast.cli", "rehearse", SCRIPT, *flags, "--", "trainer"])
    report = json.loads(text[text.index("{\n") :])
    assert code != EXIT_OK and report["original"]["verdict"] == "different", text[-5000:]
    assert "wasn't compared" not in report["original"]["reason"]
