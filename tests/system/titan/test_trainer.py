"""`outlast.titan.survive` against plain torchtitan, and against itself under kills and resumes."""

import math
import re
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from cases import in_full, in_release
from forked import EXACT
from paths import PROGRAMS_DIR, SUPPORT
from runs import same_bits
from safetensors.torch import load_file
from shown_evaluations import shown_evaluations
from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader
from titan_jobs import TitanServer

from outlast.audit import audit
from outlast.core.events import read_events
from outlast.errors import EXIT_OK

PROGRAM = PROGRAMS_DIR / "titan_program.py"
LOSS = "loss_metrics/global_avg_loss"
VOLATILE = re.compile(r"tps|tflops|mfu|time_metrics|memory")
"""The metrics that depend on the machine."""
Servers = Callable[[str], TitanServer]


def ranks_of(case: str) -> int:
    return math.prod(map(int, re.findall(r"-(?:dp|replicate|tp|pp|cp)(\d)", case)))


def train(server: TitanServer, directory: Path, case: str, output: str, code: int = EXIT_OK, **env: str) -> str:
    """Run a case on one group, and return what it prints."""
    words = ["-m", "outlast.torchrun", "--nproc-per-node", ranks_of(case), PROGRAM, case, output]
    found, text = server.run(directory, words, **env)
    assert found == code, text[-5000:]
    return text


def launch(server: TitanServer, directory: Path, case: str, output: str, chaos: str, *flags: str, **env: str) -> str:
    """Run a case on two groups, each of which waits for the other after a kill."""
    words = ["-m", "outlast.cli", "launch", PROGRAM, "--groups=2", f"--ranks-per-group={ranks_of(case)}", *EXACT]
    words += [f"--run-dir={output}/outlast", f"--chaos={chaos}", "--fault_tolerance.min_replica_size=2", *flags]
    code, text = server.run(directory, [*words, "--", case, output], **env)
    assert code == EXIT_OK, text[-5000:]
    return text


def metrics(output: Path) -> dict[str, dict[int, float]]:
    """Return the TensorBoard values that don't depend on the machine, by name and step."""
    found = defaultdict[str, dict[int, float]](dict)
    for file in sorted(output.glob("tb/*/events*")):
        for event in LegacyEventFileLoader(str(file)).Load():
            for value in event.summary.value:
                if not VOLATILE.search(value.tag):
                    found[value.tag][event.step] = value.simple_value
    return found


def saved_tensors(server: TitanServer, output: Path, step: int) -> dict[str, torch.Tensor]:
    """Return the tensors of a torchtitan checkpoint, without the data position."""
    if not (file := output / f"step-{step}.safetensors").exists():
        code, text = server.run(output.parent, [SUPPORT / "titan_tensors.py", output / f"checkpoint/step-{step}", file])
        assert code == EXIT_OK, text
    return load_file(file)


def assert_parity(server: TitanServer, output: Path, plain: Path, steps: range) -> None:
    """Assert that a run logged what plain torchtitan did in some steps, and ended with its state."""
    found, expected = metrics(output), metrics(plain)
    assert found.keys() == expected.keys() and sorted(found[LOSS]) == [*steps]
    for name, values in expected.items():
        in_range = {step: value for step, value in values.items() if step in steps}
        assert found[name] == pytest.approx(in_range, rel=2e-5), name
    ours, theirs = saved_tensors(server, output, steps[-1]), saved_tensors(server, plain, steps[-1])
    assert ours.keys() == theirs.keys()
    has_experts = any("experts" in name for name in ours)  # torchtitan always computes them in bfloat16
    for name, tensor in theirs.items():
        is_rounded = (has_experts and "expert_bias" not in name) or tensor.dtype == torch.bfloat16
        error = (ours[name].double() - tensor.double()).norm()
        assert error <= (1e-2 if is_rounded else 1e-4) * tensor.double().norm(), name


@pytest.mark.parametrize(
    ("version", "case"),
    [
        ("0.3", "llama"),
        *in_release(("0.3", "moe-dp2-ep2-masked"), ("0.5", "llama-dp2-zloss-balanced-masked")),
        *in_full(
            ("0.3", "llama-dp2-validate-fold"),
            ("0.3", "llama-tp2-stream-defaults"),
            ("0.3", "llama-cp2-masked"),
            ("0.3", "llama-dp2-tp2"),
            ("0.3", "llama-replicate2"),
            ("0.3", "llama-pp2-interleaved"),
            ("0.4", "llama-pp2-validate-masked-ema"),
            ("0.4", "moe-dp2-ep2-masked-fold"),
            ("0.5", "llama-dp2-tp2-ema-defaults"),
            ("0.5", "llama-pp2-validate-masked"),
            ("0.5", "llama-cp2"),
            ("0.5", "moe-dp2-ep2-masked-fold"),
            ("0.5", "moe-mtp"),
            ("0.5", "moe-pp2"),
            ("0.5", "moe-tp2-ep2"),
        ),
    ],
)
@pytest.mark.essential
def test_it_matches_plain_torchtitan_and_kills_change_no_bit(
    titan: Servers, tmp_path: Path, version: str, case: str
) -> None:
    server, case = titan(version), f"{case}-steps8-checkpoint4"
    train(server, tmp_path, f"{case}-plain", "plain")
    text = train(server, tmp_path, case, "alone")
    assert version != "0.3" or "a resume doesn't compare" not in text, "the config has nothing that a user must watch"
    assert_parity(server, tmp_path / "alone", tmp_path / "plain", range(1, 9))
    shown = dict(shown_evaluations(tmp_path / "alone").curve("validation loss", 8))
    assert shown == pytest.approx(metrics(tmp_path / "alone").get("validation_metrics/loss", {}))
    assert "verified the finished run" in train(server, tmp_path, case, "alone")

    text = launch(server, tmp_path, case, "killed", "kill g0 at step 2; kill all at step 6")
    assert "healed from" in text and "resumed from step" in text, text
    same_bits(tmp_path / "killed/outlast", audit(read_events(tmp_path / "alone/outlast")))
    torch.testing.assert_close(
        *(saved_tensors(server, tmp_path / name, 8) for name in ("killed", "alone")), rtol=0, atol=0
    )
    expected = metrics(tmp_path / "alone")
    assert len([*(tmp_path / "killed/tb").iterdir()]) == 1, "all leaders write to one directory"
    assert len((logged := metrics(tmp_path / "killed"))[LOSS]) >= 6, "a kill may lose the metrics of its step"
    assert all(values.items() <= expected[name].items() for name, values in logged.items())


def test_a_step_with_an_infinite_loss_is_skipped_but_counted(titan: Servers, tmp_path: Path) -> None:
    text = train(titan("0.3"), tmp_path, "moe-steps3-overflow2-extended", "run")
    logged = metrics(tmp_path / "run")
    assert logged["n_tokens_seen"] == {1: 64, 3: 192} and math.isfinite(logged[LOSS][3]), text
    assert logged["lr/AdamW"][3] > logged["lr/AdamW"][1], "the warm-up has advanced"
