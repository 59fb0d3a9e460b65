"""TRL's online trainers compute what they do without outlast, and the same through restarts and kills."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
import vllm_server
from cases import in_full
from forked import FRAMEWORKS
from forked import outlast as command
from hf_programs import terminate
from holds import Hold, hold_env
from paths import PROGRAMS_DIR
from PIL import Image
from runs import same_bits
from trl_programs import BUFFERED, build, is_installed, judge, variety, vision

from outlast.audit import audit
from outlast.core.checkpoint.serialization import flatten, unflatten
from outlast.core.events import read_events
from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED
from outlast.hf import survive
from outlast.hf.subclasses.trl_images import decode_images, encode_images
from outlast.utils.batch_multiplier import BATCH_MULTIPLIER, DATA_PARALLEL
from tests.system.hf.test_trl_online import assert_matches_plain, trained, weights
from tests.system.hf.test_trl_online import equal_sampling as equal_sampling
from tests.system.hf.test_trl_online import model as model

NEEDS_ONLINE_DPO = pytest.mark.skipif(not is_installed("OnlineDPO"), reason="this release of TRL has no Online DPO")


class Counter:
    """An environment whose reward depends on the prompt with which it was reset."""

    def reset(self, prompt: Any, **_: Any) -> str:
        Counter.resets = getattr(Counter, "resets", 0) + 1
        self._reward = float(Counter.resets % 2 * len(prompt[0]["content"]))
        return " au"

    def get_reward(self) -> float:
        return self._reward


def test_a_run_whose_generation_batch_was_not_multiplied_resumes_as_it_began(
    model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: Any
) -> None:
    monkeypatch.setenv(BATCH_MULTIPLIER, "2")
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("outlast.hf.batches.trainer_data.scale_generation_batch", lambda *_: None)
        whole = trained(survive(build(model, tmp_path / "whole", steps_per_generation=1)))
        with pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
            trained(survive(build(model, tmp_path / "parts", steps_per_generation=1)), terminate(2))
    assert weights(trained(survive(build(model, tmp_path / "parts", steps_per_generation=1)))).equal(weights(whole))
    assert "its generation batch isn't multiplied" in capfd.readouterr().out


@pytest.mark.parametrize("stream", [False, *in_full(True)])
def test_a_resume_after_the_short_step_of_an_epoch_changes_no_bit(stream: bool, model: Path, tmp_path: Path) -> None:
    settings = {"steps_per_generation": 2, "gradient_accumulation_steps": 3, "max_steps": 8, "stream": stream}
    whole = trained(survive(build(model, tmp_path / "whole", **settings)))
    for step in range(2, 7):
        with pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
            trained(survive(build(model, tmp_path / "parts", **settings)), terminate(step))
    assert weights(trained(survive(build(model, tmp_path / "parts", **settings)))).equal(weights(whole))


@pytest.mark.parametrize(("options", "size"), [({}, 4), *in_full(({"prompts_per_item": 2}, 8))])
def test_an_item_has_whole_prompts(options: dict[str, int], size: int, model: Path, tmp_path: Path) -> None:
    def reward(prompts: list[str], **kwargs: Any) -> list[float]:
        assert prompts == [prompt for prompt in prompts[::4] for _ in range(4)] and len(prompts) == size
        return variety(**kwargs)

    settings = {"num_generations": 4, "gradient_accumulation_steps": 8, "max_steps": 1}
    trained(survive(build(model, tmp_path, reward_funcs=reward, **settings), **options))


@pytest.mark.usefixtures("equal_sampling")
def test_an_override_sees_the_entire_generation_batch(model: Path, tmp_path: Path) -> None:
    from trl.trainer.grpo_trainer import GRPOTrainer

    class Ranking(GRPOTrainer):
        def _calculate_rewards(self, *args: Any, **kwargs: Any) -> Any:
            return super()._calculate_rewards(*args, **kwargs).argsort(dim=0, stable=True).float()

    found, plain = (build(model, tmp_path / out, cls=Ranking, **BUFFERED) for out in ("found", "plain"))
    assert_matches_plain(survive(found), plain)


@pytest.mark.parametrize("mode", ["RGB", "P", "1", "CMYK"])
def test_buffered_images_survive_a_checkpoint(mode: str) -> None:
    image, tensors = Image.radial_gradient("L").convert("RGB").convert(mode), {}
    stored = flatten(encode_images([{"images": [[image], None]}]), "inputs", tensors)
    (found,), nothing = decode_images(unflatten(stored, tensors))[0]["images"]
    assert nothing is None and found.convert("RGB").tobytes() == image.convert("RGB").tobytes()


@pytest.mark.usefixtures("equal_sampling")
def test_prompts_may_have_images(model: Path, tmp_path: Path) -> None:
    found, plain = (build(model, tmp_path / out, **BUFFERED, **vision(model)) for out in ("found", "plain"))
    assert_matches_plain(survive(found), plain)


@pytest.mark.usefixtures("equal_sampling")
def test_an_environment_lasts_from_its_reset_to_its_reward(model: Path, tmp_path: Path, monkeypatch: Any) -> None:
    from trl.trainer import grpo_trainer

    monkeypatch.setattr(grpo_trainer, "supports_tool_calling", lambda _: True)
    settings = {"environment_factory": Counter, "log_completions": True, **BUFFERED}
    found, plain = (build(model, tmp_path / out, **settings) for out in ("found", "plain"))
    for trainer in (found, plain):
        chat = trainer.train_dataset.map(lambda row: {"prompt": [{"role": "user", "content": row["prompt"]}]})
        trainer.train_dataset = chat
    assert_matches_plain(survive(found), plain)
    assert found._logs == plain._logs

    monkeypatch.setenv(DATA_PARALLEL, "2")
    alone = build(model, tmp_path / "no data", train_dataset=None, **settings)
    assert trained(survive(alone)).state.global_step == 6 and len(alone._logs["prompt"]) == 16


@pytest.mark.usefixtures("equal_sampling")
@pytest.mark.parametrize("lora", [False, *in_full(True)])
def test_a_vllm_server_generates_with_the_current_weights(
    lora: bool, model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def trainer(out: str) -> Any:
        url = vllm_server.serve(str(model), monkeypatch.setattr, seeded=True)
        return build(model, tmp_path / out, use_vllm=True, vllm_mode="server", vllm_server_base_url=url, lora=lora)

    found = trainer("found")
    frozen = {p: p.clone() for p in found.model.parameters() if not p.requires_grad}
    assert_matches_plain(survive(found), trainer("plain"))
    assert all(p.equal(initial) for p, initial in frozen.items())


@pytest.mark.usefixtures("equal_sampling")
@pytest.mark.parametrize(("count", "was_killed"), [*in_full((1, True)), (4, True), *in_full((4, False))])
def test_a_vllm_server_accepts_a_restart_after_a_kill_during_a_weight_update(
    count: int, was_killed: bool, model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def trainer(out: str, workers: vllm_server.Workers) -> Any:
        url = vllm_server.serve(str(model), monkeypatch.setattr, seeded=True, workers=workers)
        return build(model, tmp_path / out, use_vllm=True, vllm_mode="server", vllm_server_base_url=url)

    workers = vllm_server.Workers(count)
    if was_killed:
        assert not workers.call("/start_weight_update")
    assert_matches_plain(survive(trainer("found", workers)), trainer("plain", vllm_server.Workers(count)))
    assert not workers.is_updating


@pytest.mark.parametrize("kind", ["GRPO", *in_full(pytest.param("OnlineDPO", marks=NEEDS_ONLINE_DPO))])
def test_a_reward_that_is_not_reproducible_can_be_declared(kind: str, model: Path, tmp_path: Path, capfd: Any) -> None:
    trained(survive(build(model, tmp_path, kind, reward_funcs=judge), reproducible=False))
    assert "takes results from outside" in capfd.readouterr().out


def test_what_would_train_differently_is_rejected_in_one_line(model: Path, tmp_path: Path, capfd: Any) -> None:
    from trl.trainer.grpo_trainer import GRPOTrainer

    class Reversing(GRPOTrainer):
        def training_step(self, model: Any, inputs: Any, num_items_in_batch: Any) -> Any:
            return super().training_step(model, inputs[::-1], num_items_in_batch)

    background = build(model, tmp_path / "background")
    background.rollout_worker = None
    for trainer, options, reason in (
        (build(model, tmp_path / "judge", reward_funcs=judge), {"check": True}, "reproducible=False"),
        (build(model, tmp_path / "step", cls=Reversing), {}, "training_step changes its batch"),
        (build(model, tmp_path / "size"), {"prompts_per_item": 0}, "expected a positive integer"),
        (background, {}, "generates in the background"),
    ):
        with pytest.raises(SystemExit, match=str(EXIT_REFUSED)):
            trained(survive(trainer, **options))
        assert reason in capfd.readouterr().err.splitlines()[-1]


# Real groups -------------------------------------------------------------------------------------


KILLS = ("--groups=3", "--chaos=kill g1 at step 2; kill g0 at step 5")
FILES = ["config.json", "generation_config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json"]


def launch(directory: Path, name: str, model: Path | str, *options: str, steps: int = 12) -> Path:
    """Run `trl_programs.py` to its end, and return the run directory."""
    directory.mkdir()
    env = {"OUTLAST_PRELOAD": "trl.trainer.grpo_trainer"}
    if KILLS[1] in options:
        env |= hold_env(Hold(0, groups=3), Hold(4, groups=3, deaths=1), Hold(steps - 1, groups=3, deaths=2))
    words = (
        PROGRAMS_DIR / "trl_programs.py",
        "--run-dir=run",
        "--page=off",
        "--survive=digest_every=1",
        "--training.accumulation=exact",
        *options,
        "--",
        name,
        model,
        str(steps),
    )
    done = command("launch", *words, cwd=directory, server=FRAMEWORKS, **env)
    (directory / "out.txt").write_text(output := done.stdout + done.stderr)
    assert done.returncode == EXIT_OK and "Traceback" not in output, output
    return directory / "run"


def assert_identical(found: Path, expected: Path) -> None:
    same_bits(found, audit(read_events(expected)))
    history, wanted = (json.loads((run.parent / "history.json").read_text()) for run in (found, expected))
    assert history == wanted
    output = (found.parent / "out.txt").read_text()
    assert "3 groups, 2 restarts" in output and not re.search("warning: .*outlast docs s(cripts|tate)", output), output


def heals(run: Path) -> set[int]:
    return {event["group"] for event in read_events(run) if event["kind"] == "heal"}


@pytest.mark.parametrize(
    "name",
    [
        "grpo",
        *in_full("lora", "stream", "rloo", "distillation", "sdpo", "sdpo-lora", "gold", "iwopd"),
        *in_full(pytest.param("online-dpo", marks=NEEDS_ONLINE_DPO)),
    ],
)
def test_killed_groups_match_the_weights_and_log_of_one_process(name: str, model: Path, tmp_path: Path) -> None:
    killed = launch(tmp_path / "killed", name, model, *KILLS)
    assert_identical(killed, launch(tmp_path / "alone", name, model, "--groups=1"))
    assert heals(killed) >= {0, 1}


def test_ranks_divide_a_multiplied_generation_batch(model: Path, tmp_path: Path) -> None:
    ranks = launch(tmp_path / "ranks", "grpo", model, "--groups=1", "--ranks-per-group=2", "--data-parallel=2")
    alone = launch(tmp_path / "alone", "grpo", model, "--groups=1", "--data-parallel=2")
    assert audit(read_events(ranks)).final_digest == audit(read_events(alone)).final_digest


@pytest.mark.parametrize(
    ("name", "options"), [("vllm", ()), *in_full(("judge", ("--survive=digest_every=1,reproducible=false",)))]
)
def test_groups_stay_equal_with_results_from_outside(
    name: str, options: tuple[str, ...], model: Path, tmp_path: Path
) -> None:
    run = launch(tmp_path / "killed", name, model, *KILLS, *options)
    report = audit(read_events(run))
    assert report.finished and not report.broken
    assert heals(run) >= {0, 1}
    assert "takes results from outside" in (run.parent / "out.txt").read_text()


@pytest.mark.timeout(900)
def test_a_pretrained_model_with_lora_survives_kills(tmp_path: Path) -> None:
    from huggingface_hub import snapshot_download

    try:
        path = snapshot_download("HuggingFaceTB/SmolLM2-135M-Instruct", allow_patterns=FILES)
    except Exception as e:
        pytest.skip(f"the model can't be fetched: {e}")
    killed = launch(tmp_path / "killed", "smol", path, *KILLS, steps=6)
    assert_identical(killed, launch(tmp_path / "alone", "smol", path, "--groups=1", steps=6))
    assert heals(killed)
