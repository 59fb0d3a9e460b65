"""TRL's online trainers compute what they do without outlast, and the same through restarts and kills."""

import warnings
from pathlib import Path
from typing import Any

import pytest
import torch
from cases import by_check, in_full
from hf_programs import terminate
from transformers import GenerationMixin
from transformers.generation.utils import GenerateDecoderOnlyOutput
from trl_programs import BUFFERED, bonus_reward, build, history, is_installed, rollout, save_models

from outlast.errors import EXIT_STOPPED
from outlast.hf import survive
from outlast.utils.batch_multiplier import BATCH_MULTIPLIER, DATA_PARALLEL

LOSSES = ("grpo", "bnpo", "dr_grpo", "cispo", "sapo", "luspo", "vespo")
CASES: dict[str, dict[str, Any]] = {
    "buffered, with a reference model": {**BUFFERED, "beta": 0.1, "scale_rewards": "batch", "log_completions": True},
    "defaults": {},
    "microbatches smaller than a prompt": {"num_generations": 4, "gradient_accumulation_steps": 4},
    "several generations per step": {"steps_per_generation": 2, "gradient_accumulation_steps": 4},
    "one generation per microbatch": {"steps_per_generation": 1},
    "iterations": {"num_iterations": 3},
    **{loss: {**BUFFERED, "loss_type": loss} for loss in LOSSES},
    "lora": {"lora": True, "beta": 0.1, "num_iterations": 2},
    "moving reference model": {"beta": 0.1, "sync_ref_model": True, "ref_model_sync_steps": 2},
    "adaptive entropy": {"use_adaptive_entropy": True, "entropy_coef": 0.1, "entropy_target": 10.0},
    "evaluation": {**BUFFERED, "eval_strategy": "steps", "eval_steps": 2, "per_device_eval_batch_size": 4},
    "stream": {**BUFFERED, "stream": True, "rows": 4},
    "rollout_func": {**BUFFERED, "rollout_func": rollout, "reward_funcs": bonus_reward},
    "RLOO": {"kind": "RLOO", **BUFFERED, "normalize_advantages": True},
    "GMPO": {"kind": "GMPO", **BUFFERED},
    "Distillation": {"kind": "Distillation"},
    "SDPO": {"kind": "SDPO", **BUFFERED, "success_reward_threshold": 0.0},
    "SDPO with lora": {"kind": "SDPO", "lora": True, "success_reward_threshold": 0.0},
    "SDFT": {"kind": "SDFT", **BUFFERED, "teacher_model_kind": "ema"},
    "GOLD": {"kind": "GOLD", "num_generations": 1, "lmbda": 1.0},
    "IWOPD": {"kind": "IWOPD", "num_generations": 1, "lmbda": 1.0},
    "GKD": {"kind": "GKD", "lmbda": 1.0},
    "OnlineDPO": {"kind": "OnlineDPO"},
    "CPO": {"kind": "CPO"},
    "A2PO": {"kind": "A2PO", "filter_all_incorrect": False},
}
MAIN_CASE = "buffered, with a reference model"
NAMES = by_check([MAIN_CASE], full=[name for name, case in CASES.items() if is_installed(case.get("kind", "GRPO"))])


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return save_models(tmp_path_factory.mktemp("models"))


@pytest.fixture
def equal_sampling(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make completions depend only on the prompt and on how often it precedes them, and fix the shuffled order."""

    def generate(_: Any, input_ids: Any, return_dict_in_generate: bool = False, **options: Any) -> Any:
        prompts, rows = (
            input_ids.repeat_interleave(options["generation_config"].num_return_sequences or 1, 0).tolist(),
            [],
        )
        for i, prompt in enumerate(prompts):
            repeat = prompts[:i].count(prompt)
            words = [3 + (sum(prompt) + 5 * repeat + k) % 29 for k in range(1 + (sum(prompt) + repeat) % 4)]
            rows.append(prompt + [*words, 1, 0, 0, 0][:5])
        sequences: Any = torch.tensor(rows)
        return GenerateDecoderOnlyOutput(sequences) if return_dict_in_generate else sequences

    def permutation(count: int, **_: Any) -> torch.Tensor:
        return torch.tensor(sorted(range(count), key=lambda i: i * 5 % 7))

    monkeypatch.setattr(GenerationMixin, "generate", generate)
    monkeypatch.setattr(torch, "randperm", permutation)


def trained(trainer: Any, *callbacks: Any) -> Any:
    for callback in callbacks:
        trainer.add_callback(callback)
    with warnings.catch_warnings(action="ignore"):
        trainer.train()
    return trainer


def weights(trainer: Any) -> torch.Tensor:
    return torch.cat([p.detach().flatten() for name, p in trainer.model.named_parameters() if "teacher" not in name])


def assert_matches_plain(found: Any, plain: Any) -> None:
    """Train both trainers, and compare their updates and logs."""
    start = weights(plain)
    update = (weights(trained(plain)) - start).norm()
    assert update > 0 and (weights(trained(found)) - weights(plain)).norm() < 1e-3 * update
    for line, expected in zip(history(found), history(plain), strict=True):
        if "num_tokens" not in expected:  # TRL logs it only after generating
            line.pop("num_tokens", None)
        assert line == pytest.approx(expected, rel=2e-3, abs=2e-4)


@pytest.mark.usefixtures("equal_sampling")
@pytest.mark.parametrize("name", NAMES)
def test_training_matches_plain_trl(name: str, model: Path, tmp_path: Path) -> None:
    found, plain = (build(model, tmp_path / out, **CASES[name]) for out in ("found", "plain"))
    assert_matches_plain(survive(found), plain)
    if CASES[name].get("log_completions"):
        assert found._logs["completion"] == plain._logs["completion"] and found._logs["extra"] == plain._logs["extra"]


@pytest.mark.usefixtures("equal_sampling")
@pytest.mark.parametrize("name", [MAIN_CASE, *in_full("RLOO", "Distillation", "GOLD")])
@pytest.mark.parametrize("variable", [BATCH_MULTIPLIER, *in_full(DATA_PARALLEL)])
def test_a_multiplier_multiplies_the_generation_batch(
    name: str, variable: str, model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = {"gradient_accumulation_steps": 2, "max_steps": 4} | CASES[name]
    doubled = {
        key: 2 * settings[key] for key in ("gradient_accumulation_steps", "steps_per_generation") & settings.keys()
    }
    monkeypatch.setenv(variable, "2")
    found = survive(build(model, tmp_path / "found", **settings), exact=variable == BATCH_MULTIPLIER)
    before = found.args.to_dict()
    assert_matches_plain(found, build(model, tmp_path / "plain", **settings | doubled))
    assert found.args.to_dict() == before


@pytest.mark.parametrize("name", NAMES)
def test_a_resume_with_real_sampling_changes_no_bit(name: str, model: Path, tmp_path: Path) -> None:
    whole = trained(survive(build(model, tmp_path / "whole", **CASES[name])))
    for step in (1, 5):
        with pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
            trained(survive(build(model, tmp_path / "parts", **CASES[name])), terminate(step))
    resumed = trained(survive(build(model, tmp_path / "parts", **CASES[name])))
    assert weights(resumed).equal(weights(whole))
    assert history(resumed)[:-1] == history(whole)[:-1]
    assert name != MAIN_CASE or len(whole.model.get_input_embeddings()._forward_hooks) == 1, "items add no hooks"
