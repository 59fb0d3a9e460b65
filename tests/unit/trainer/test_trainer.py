"""The built-in trainer: determinism, agreement with plain PyTorch, skipped updates, and events."""

import math
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from cases import in_release
from scripted import OddTrainer
from tiny_runs import digests_of, events_of, tiny_config, tiny_trainer, trained
from torch import Tensor

from outlast.config import with_run_dir
from outlast.core.checkpoint import state_dict
from outlast.core.events import EventLog
from outlast.errors import UserError
from outlast.trainer import Trainer
from outlast.trainer.config import Config, load_config
from outlast.trainer.corpus import open_corpus
from outlast.trainer.corpus.sampler import Samples, stack_samples
from outlast.trainer.corpus.sequences import TokenWindows
from outlast.trainer.models import build
from outlast.trainer.optimizers.optimizer import learning_rate


class Shuffled(Trainer):
    """Computes each step's microbatches in a shuffled order."""

    def begin_step(self) -> Sequence[int]:
        return random.Random(self.step).sample(super().begin_step(), self.units)


class NonFinite(Trainer):
    """Gives one microbatch of each step in `bad_steps` a non-finite loss or gradient."""

    bad_steps: Sequence[int] = ()
    what = "loss"
    count = 0

    def loss(self, batch: Tensor) -> tuple[Tensor, int]:
        """Corrupt the third microbatch of a bad step."""
        loss, tokens = super().loss(batch)
        unit, self.count = self.count % self.units, self.count + 1
        if self.step + 1 in self.bad_steps and unit == 2:
            if self.what == "loss":
                return loss * float("inf"), tokens
            loss.register_hook(lambda g: g * float("inf"))
        return loss, tokens


def losses(config: Config) -> list[float]:
    """Return the logged loss of each step."""
    return [e["loss"] for e in events_of(config, "commit")]


def run(run_dir: Path, cls: type[Trainer] = Trainer, **overrides: Any) -> tuple[Config, Trainer]:
    """Train a tiny run to the end."""
    config = tiny_config(run_dir, **overrides)
    return config, trained(config, cls)


@pytest.fixture(scope="module")
def baseline(tmp_path_factory: pytest.TempPathFactory) -> tuple[Config, Trainer]:
    """Train the baseline run."""
    return run(tmp_path_factory.mktemp("plain"))


# --- Numerics --------------------------------------------------------------------------------------


def test_results_are_bitwise_independent_of_microbatch_order(tmp_path: Path, baseline: tuple[Config, Trainer]):
    config, _ = run(tmp_path, Shuffled)
    assert [e["unit"] for e in events_of(config, "unit")] != [e["unit"] for e in events_of(baseline[0], "unit")]
    assert digests_of(config) == digests_of(baseline[0])
    assert losses(config) == losses(baseline[0])


def test_float_accumulation_is_close_to_exact_accumulation(tmp_path: Path, baseline: tuple[Config, Trainer]):
    config, trainer = run(tmp_path, training={"accumulation": "float"})
    assert losses(config) == pytest.approx(losses(baseline[0]), rel=1e-4)
    for name, value in baseline[1].state().items():
        assert torch.allclose(trainer.state()[name], value, rtol=1e-2, atol=1e-4), name


def test_a_rejoining_group_skips_weight_initialization(tmp_path: Path) -> None:
    """A peer or a checkpoint provides the weights. Until there is a checkpoint, the run may restart from scratch."""
    config = tiny_config(tmp_path / "run", fault_tolerance={"enable": True})
    events = EventLog(tmp_path / "run", "g9")
    for kind, step, is_initialized in [("commit", 1, True), ("commit", 2, True), ("checkpoint", 2, False)]:
        events.emit(kind, step=step)
        weights = tiny_trainer(config).model.state_dict()["output.weight"]
        assert bool(weights.any()) == is_initialized


def test_training_matches_a_plain_pytorch_loop(baseline: tuple[Config, Trainer]):
    """The reference uses unsplit batches, and the same data, token mean, clipping, schedule and AdamW."""
    config, trainer = baseline
    t, o = config.training, config.optimizer
    corpus = open_corpus(config.data)
    samples = Samples([TokenWindows(corpus, t.seq_len)], t.seed)
    model = build(config.model, corpus.vocab_size, t.seq_len)
    model.init_weights(t.seed)
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.dim() > 1], weight_decay=o.weight_decay)
    optimizer.add_param_group({"params": [p for p in model.parameters() if p.dim() == 1], "weight_decay": 0.0})
    for event in events_of(config, "commit"):
        batch = torch.from_numpy(stack_samples(samples, (event["step"] - 1) * t.global_batch_size, t.global_batch_size))
        loss = F.cross_entropy(model(batch[:, :-1]).flatten(0, 1), batch[:, 1:].flatten())
        optimizer.zero_grad()
        loss.backward()
        norm = torch.nn.utils.clip_grad_norm_(model.parameters(), t.max_norm)
        assert event["loss"] == pytest.approx(loss.item(), rel=1e-4)
        assert event["grad_norm"] == pytest.approx(norm.item(), rel=1e-3)
        assert event["tokens"] == batch[:, 1:].numel()
        for group in optimizer.param_groups:
            group |= {"lr": event["lr"], "betas": (o.beta1, o.beta2), "eps": o.eps}
        optimizer.step()
    for name, p in model.named_parameters():
        assert torch.allclose(trainer.state()[f"model.{name}"], p, rtol=1e-2, atol=1e-4), name


def test_every_sample_is_read_once_in_order_for_any_microbatch_size(tmp_path: Path, baseline: tuple[Config, Trainer]):
    """A step's data is a range of the global sample order, and every commit logs the full range."""
    coarse, _ = run(tmp_path, training={"local_batch_size": 4})
    for config, units in [(baseline[0], 4), (coarse, 2)]:
        commits = events_of(config, "commit")
        assert [e["samples"] for e in commits] == [[8 * s, 8 * s + 8] for s in range(6)]
        assert {(e["units"], e["tokens"]) for e in commits} == {(units, 8 * 16)}
        read = sorted(tuple(e["samples"]) for e in events_of(config, "unit"))
        assert read == [(i * 8 // units, (i + 1) * 8 // units) for i in range(6 * units)]
    assert losses(coarse)[0] == pytest.approx(losses(baseline[0])[0], rel=1e-6)


def test_gradients_of_bfloat16_parameters_are_clipped(tmp_path: Path):
    class Descent(OddTrainer):
        def build_optimizer(self) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.params, lr=1.0)

    norms = (0.0, 1e-6)
    moved = {n: run(tmp_path / str(n), Descent, training={"steps": 1, "max_norm": n})[1].model for n in norms}
    start = tiny_trainer(tiny_config(tmp_path / "start"), Descent).model
    for name, p in start.named_parameters():
        assert torch.allclose(moved[1e-6].get_parameter(name), p, atol=1e-6), name
    weight = start.get_parameter("blocks.0.weight")
    assert weight.dtype == torch.bfloat16 and not torch.equal(moved[0.0].get_parameter("blocks.0.weight"), weight)


# --- Non-finite gradients --------------------------------------------------------------------------


@pytest.mark.parametrize("accumulation", ["exact", *in_release("float")])
@pytest.mark.parametrize("what", ["loss", *in_release("gradient")])
def test_a_non_finite_gradient_skips_only_its_update(tmp_path: Path, accumulation: str, what: str):
    cls = type("SpoiltOnce", (NonFinite,), {"bad_steps": (3,), "what": what})
    config, _ = run(tmp_path, cls, training={"accumulation": accumulation})
    commits = events_of(config, "commit")
    assert [e["step"] for e in commits if e["skipped"]] == [3]
    assert ("[2]" if accumulation == "exact" else "norm is") in commits[2]["skipped"]
    assert commits[2]["grad_norm"] is None
    assert [e["lr"] for e in commits] == [learning_rate(step, config) for step in range(1, 7)]
    assert [e["samples"] for e in commits] == [[8 * s, 8 * s + 8] for s in range(6)]  # its data isn't read again
    digests = digests_of(config)
    assert digests[3] == digests[2]
    assert len(set(digests.values())) == 5
    assert all(math.isfinite(e["loss"]) for e in commits if not e["skipped"])


def test_too_many_skipped_updates_in_a_row_end_the_run(tmp_path: Path):
    cls = type("SpoiltLong", (NonFinite,), {"bad_steps": (1, 2, 4, 5, 6)})
    config = tiny_config(tmp_path, training={"steps": 9, "max_skipped_steps": 3})
    with pytest.raises(UserError, match=r"3 updates in a row.*at step 6") as e:
        trained(config, cls)
    assert "\n" not in str(e.value)
    assert [e["step"] for e in events_of(config, "commit")] == [1, 2, 3, 4, 5, 6]


# --- Events ----------------------------------------------------------------------------------------


def test_the_commit_event_is_emitted_before_the_update_is_applied(tmp_path: Path):
    """If a process dies between the two, its successor must still find the commit in the events."""

    class Watching(EventLog):
        trainer: Trainer

        def emit(self, kind: str, **fields: Any) -> dict[str, Any]:
            if kind == "commit":
                seen.append(state_dict.digest(self.trainer.state()))
            return super().emit(kind, **fields)

    seen: list[str] = []
    events = Watching(tmp_path, "g0.test", group=0, life="test", rank=0)
    config = tiny_config(tmp_path, training={"steps": 3})
    torch.set_num_threads(1)
    events.trainer = Trainer(config, events)
    before = state_dict.digest(events.trainer.state())
    events.trainer.train()
    assert seen == [before, digests_of(config)[1], digests_of(config)[2]]


def test_the_start_event_describes_the_run(baseline: tuple[Config, Trainer]):
    config, trainer = baseline
    (start,) = events_of(config, "start")
    assert (start["units"], start["unit_samples"], start["steps"], start["step"]) == (4, 2, 6, 0)
    assert start["parameters"] == sum(p.numel() for p in trainer.params)
    assert start["trajectory"]["corpus"] == trainer.corpus.hash
    assert start["trajectory"]["torch"] == torch.__version__
    assert start["trainer"] == "Trainer"


def test_the_run_directory_holds_the_config(baseline: tuple[Config, Trainer]):
    config, trainer = baseline
    assert load_config(trainer.run_dir / "config.toml") == with_run_dir(config, ""), "the directory may be moved"
