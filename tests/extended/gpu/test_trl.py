"""GRPO on simulated GPUs, where the samples are drawn and the buffered completions are kept."""

from pathlib import Path

import pytest
from cases import in_full
from forked import EXACT
from holds import Hold, hold_env
from paths import PROGRAMS_DIR
from runs import same_bits
from simgpu.runner import Runner

from outlast.audit import audit
from outlast.core.events import read_events
from outlast.errors import EXIT_OK

PRELOAD = ["trl.trainer.sft_trainer"]
"""Imports most of what GRPO needs. GRPO's own module imports bitsandbytes, which initializes the GPU driver."""


@pytest.mark.parametrize("name", ["grpo", *in_full("lora")])
def test_killed_groups_match_one_process(name: str, gpu: Runner, tmp_path: Path) -> None:
    from trl_programs import save_models

    gpu.close()  # the server has imported tests that import outlast, and then no script counts as unmodified
    model = save_models(tmp_path)

    def launch(directory: str, holds: list[Hold], *options: str) -> Path:
        words = (PROGRAMS_DIR / "trl_programs.py", "--run-dir=run", "--page=off", "--survive=digest_every=1", *options)
        env = {**hold_env(*holds), "USE_HUB_KERNELS": "NO"}  # the simulator runs only torch's own kernels
        where = {"cwd": tmp_path / directory, "gpus": 3, "env": env, "timeout_s": 280.0}
        result = gpu.outlast("launch", *words, *EXACT, "--", name, model, preload=PRELOAD, **where)
        assert result.code == EXIT_OK and "Traceback" not in result.output, result.output
        assert result.backward_kernels
        return tmp_path / directory / "run"

    holds = [Hold(0, groups=3), Hold(4, groups=3, deaths=1), Hold(11, groups=3, deaths=2)]
    killed = launch("killed", holds, "--groups=3", "--chaos=kill g1 at step 2; kill g0 at step 5")
    same_bits(killed, audit(read_events(launch("alone", [], "--groups=1"))))
    assert {event["group"] for event in read_events(killed) if event["kind"] == "heal"} >= {0, 1}
