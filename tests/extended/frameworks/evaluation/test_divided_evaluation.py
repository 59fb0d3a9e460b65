"""A divided evaluation has the same metrics on any number of groups and ranks, through faults, and with any effects."""

import json
from pathlib import Path

import pytest
from cases import in_full
from evaluating import NUM_BATCHES, NUM_EVALUATIONS, notes
from holds import Hold, hold_env
from trl_programs import save_models

from tests.system.frameworks.evaluation.test_divided_evaluation import (
    assert_divided,
    assert_equals_framework,
    evaluated,
    launch,
)

BOTH = ["transformers", "lightning"]
EFFECTS = "plain,append,stack,alias,caught,capped,rare-append,counter,rare-counter,buffer,bank,flag,file,csv,position"


@pytest.mark.parametrize(
    ("framework", "names"),
    [
        pytest.param("transformers", f"{EFFECTS},leader", id="transformers"),
        pytest.param("lightning", f"{EFFECTS},hook,collection,logger", id="lightning"),
    ],
)
def test_effects_happen_once_and_in_order(framework: str, names: str, tmp_path: Path) -> None:
    results, output = launch(tmp_path, framework, names, groups=2)
    assert_equals_framework(results)
    assert "warning:" not in output and "every group evaluates all batches, because a batch changes" in output
    assert_divided(tmp_path, "plain", "append")
    counts = [NUM_EVALUATIONS, NUM_EVALUATIONS + 1]  # one group evaluates after training too
    assert sorted(path.read_text().split() for path in tmp_path.glob("file-*")) == [["10"] * n for n in counts]
    tables = sorted([*map(int, path.read_text().split())] for path in tmp_path.glob("table-*"))
    assert tables == [[*range(NUM_BATCHES)] * n for n in counts]
    if framework == "lightning":
        assert len(notes("logged", directory=tmp_path)) == NUM_EVALUATIONS + 1
        assert_divided(tmp_path, "hook")
        assert len(evaluated(tmp_path, "collection", 3)) < 1.3 * NUM_BATCHES


@pytest.mark.parametrize(("framework", "fault"), [*((each, "kill") for each in BOTH), *in_full((BOTH[0], "stop"))])
def test_a_fault_in_an_evaluation_changes_no_bit(framework: str, fault: str, tmp_path: Path) -> None:
    names = "plain,random,append,bootstrap"
    alone, _ = launch(tmp_path / "alone", framework, names, groups=1)
    holds = hold_env(Hold(0, groups=3), *([Hold(5, groups=3)] if fault == "kill" else []))
    results, output = launch(tmp_path, framework, names, fault, groups=3, **holds)
    assert notes("fault", directory=tmp_path) and results == alone and "differs between" not in output
    assert len(evaluated(tmp_path, "plain", 3)) <= NUM_BATCHES + 1, "the restarted group takes part again"
    assert len(evaluated(tmp_path, "append", 3)) < 2 * NUM_BATCHES, "a restarted group first has to find the list"


@pytest.mark.parametrize("framework", BOTH)
def test_ranks_divide_the_batches_too(framework: str, tmp_path: Path) -> None:
    arguments = json.dumps({"devices": 2, "precision": "bf16-mixed"} if framework == "lightning" else {})
    results, _ = launch(tmp_path, framework, "plain,owners,collective,leader", groups=2, ranks=2, ARGUMENTS=arguments)
    assert_equals_framework(results)
    assert_divided(tmp_path, "plain", "owners")


@pytest.mark.parametrize("framework", BOTH)
def test_turning_division_off_changes_no_metric(framework: str, tmp_path: Path) -> None:
    names, options = "plain,random,append", ["--fault_tolerance.divide_evaluation=false"]
    divided, _ = launch(tmp_path / "divided", framework, names, groups=2)
    results, _ = launch(tmp_path, framework, names, groups=2, options=options)
    assert results == divided
    assert_divided(tmp_path / "divided", "plain", "random", "append")
    assert evaluated(tmp_path, "plain", 3) == sorted([*range(NUM_BATCHES)] * 2)


def test_sharded_ranks_compute_each_batch_together(tmp_path: Path) -> None:
    arguments = json.dumps({"fsdp": True, "fsdp_config": {"transformer_layer_cls_to_wrap": ["Linear"]}})
    results, _ = launch(
        tmp_path, "transformers", "plain,append,stack,rare-counter", groups=2, ranks=2, ARGUMENTS=arguments
    )
    assert_equals_framework(results)
    assert_divided(tmp_path, "plain", "append", ranks_per_batch=2)


@pytest.mark.parametrize("kind", ["GRPO", "Seq2Seq", "SFT", *in_full("DPO")])
def test_generation_and_the_metrics_of_trl_are_divided(kind: str, tmp_path: Path) -> None:
    model = str(save_models(tmp_path))
    alone, _ = launch(tmp_path / "alone", kind, model, groups=1, program="evaluating_text.py")
    results, output = launch(tmp_path, kind, model, groups=2, program="evaluating_text.py")
    assert results == alone and "every group evaluates" not in output and "differs between" not in output
    assert len(notes("batch", 3, directory=tmp_path)) == len(notes("batch", 3, directory=tmp_path / "alone")) == 8


def test_a_compiled_model_and_persistent_workers_are_divided(tmp_path: Path) -> None:
    workers = {"dataloader_num_workers": 2, "dataloader_persistent_workers": True}
    arguments = json.dumps({"torch_compile_backend": "eager", "eval_on_start": True, **workers})
    results, output = launch(tmp_path, "transformers", "plain,position", groups=2, ARGUMENTS=arguments)
    assert_equals_framework([{k: v for k, v in each.items() if "plain" in k} for each in results])
    assert_divided(tmp_path, "plain")
    assert "because reading a batch changes dataset.position" in output


def test_groups_restart_after_a_change_that_cant_be_undone(tmp_path: Path) -> None:
    results, output = launch(tmp_path, "transformers", "rare-bank", groups=2)
    assert_equals_framework(results)
    assert "has changed effects.bank out of order" in output
