"""What `survive(Trainer)` says about a summed mean loss, DeepSpeed and a run that is already finished."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from accelerate.utils.deepspeed import HfDeepSpeedConfig
from hf_programs import bert, make, texts

from outlast.errors import EXIT_REFUSED
from outlast.hf import survive
from outlast.utils.batch_multiplier import DATA_PARALLEL


@pytest.mark.parametrize(
    ("accumulation", "averages_tokens", "summed"),
    [
        (1, False, ""),
        (1, True, "2 ranks"),
        (3, False, "3 gradient accumulation steps"),
        (3, True, "3 gradient accumulation steps and 2 ranks"),
    ],
)
def test_the_notice_names_what_a_mean_loss_is_summed_over(
    accumulation: int, averages_tokens: bool, summed: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: Any
) -> None:
    monkeypatch.setenv(DATA_PARALLEL, "2")
    data = [{"input_ids": row["input_ids"], "labels": i % 2} for i, row in enumerate(texts())]
    arguments = {"gradient_accumulation_steps": accumulation, "average_tokens_across_devices": averages_tokens}
    survive(make(tmp_path, bert, data, max_steps=1, **arguments), exact=False).train()
    out = capfd.readouterr().out
    assert f"transformers sums over {summed}, here" in out if summed else "mean loss" not in out


@pytest.mark.parametrize(
    ("config", "remedy"),
    [
        ({}, "shards nothing, so remove deepspeed=;"),
        ({"zero_optimization": {"stage": 2}}, 'with fsdp=True and fsdp_config={"reshard_after_forward": False},'),
        ({"zero_optimization": {"stage": 3}}, "for ZeRO stage 3, replace deepspeed= with fsdp=True,"),
    ],
)
def test_the_rejection_of_deepspeed_names_what_replaces_the_stage(
    config: dict[str, Any], remedy: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: Any
) -> None:
    trainer = make(tmp_path)
    trainer.is_deepspeed_enabled = True  # the real arguments would need DeepSpeed to be installed
    plugin = SimpleNamespace(hf_ds_config=HfDeepSpeedConfig(config))
    monkeypatch.setattr(type(trainer.accelerator.state), "deepspeed_plugin", plugin)
    with pytest.raises(SystemExit, match=str(EXIT_REFUSED)):
        survive(trainer)
    (line,) = capfd.readouterr().err.splitlines()
    assert remedy in line and line.endswith("see `outlast docs frameworks`")


def test_a_finished_run_is_named_and_nothing_is_claimed_about_later_trainings(tmp_path: Path, capfd: Any) -> None:
    for _ in range(2):
        survive(make(tmp_path, max_steps=2)).train()
    out = capfd.readouterr().out
    assert f"the run in {tmp_path}/_outlast is already finished at step 2 and isn't trained again" in out
