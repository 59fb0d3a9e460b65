"""What every front end guarantees in semi-synchronous training, for each method and fault, with real processes.

The oracle is each method in plain PyTorch. It is given which group trained on which microbatches, and at which learning
rates, which are checked separately against the plain schedule.
"""

import itertools
import json
import shutil
from pathlib import Path

import pytest
import semisync_programs as programs
import torch
from cases import by_check
from forked import FRAMEWORKS, TORCH, outlast
from plain_sparseloco import compress
from runs import settings
from safetensors.torch import load_file
from semisync_programs import END_STEP, EPOCH_BATCHES, MICROBATCHES, RATES, STEPS, SYNC_STEPS, Bigram, tokens

from outlast.audit import audit
from outlast.core.events import read_events
from outlast.trainer.config import FaultTolerance

FRONT_ENDS = ("built-in", "loop", "transformers", "lightning")
OUTER = {"diloco": {"lr": 0.5, "momentum": 0.9, "nesterov": True}, "local_sgd": {"lr": 1.0}, "sparseloco": {"lr": 0.8}}
FAULTS = ("none", "kill", "kill in the last round", "kill all", "straggler", "early stop")
CASES = [
    case
    for case in itertools.product(FRONT_ENDS, OUTER, FAULTS)
    if case[1] != "sparseloco" or case[2] == "kill" or case[0] == "loop"
    if (case[0], case[2]) != ("built-in", "early stop")  # it has no early stopping
]
BOTH_GROUPS = "--fault_tolerance.min_replica_size=2"
"""Keeps a group from making rounds alone while its peer is still starting."""


def launch(directory: Path, front_end: str, method: str, fault: str, *more: str, code: int = 0, **env: str) -> str:
    """Train on two groups, synchronously if `method` is empty, and return the output."""
    flags = ["--groups=2", "--page=off", "--run-dir=run", f"--fault_tolerance.semi_sync_method={method}"]
    if method:
        flags.append(f"--fault_tolerance.sync_steps={SYNC_STEPS}")
    if method and method != "local_sgd":
        flags.append(f"--outer_optimizer.lr={OUTER[method]['lr']}")
    if fault == "straggler":
        flags.append("--fault_tolerance.sync_seconds=0.5")
    flags += more
    if front_end == "built-in":
        batch = {"training__steps": STEPS, "training__global_batch_size": MICROBATCHES, "training__max_norm": 1e9}
        shutil.copy(programs.__file__, directory)
        words = [*settings(job__trainer="semisync_programs:BigramTrainer", **batch), *flags]
    else:
        words = [programs.__file__, *flags, "--", front_end]
    server = FRAMEWORKS if front_end in ("transformers", "lightning") else TORCH
    done = outlast("launch", *words, cwd=directory, server=server, FAULT=fault, **env)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def plain_training(
    rounds: list[dict[str, list[tuple[int, float]]]], method: str, synchronous_steps: int = 0
) -> torch.Tensor:
    """Return the weights after these rounds, which list each group's inner steps as (microbatch, learning rate)."""
    shared, errors = Bigram(), {}
    for step in range(synchronous_steps):
        for number in range(step * MICROBATCHES, (step + 1) * MICROBATCHES):
            (shared(tokens(number))["loss"] / MICROBATCHES).backward()
        torch.optim.SGD(shared.parameters(), RATES[step]).step()
        shared.zero_grad()
    outer_optimizer = torch.optim.SGD(shared.parameters(), **OUTER[method])
    for index, groups in enumerate(rounds):
        if not any(groups.values()):
            continue
        total, weight = torch.zeros_like(shared.table), torch.zeros_like(shared.table)
        for name, steps in groups.items():
            local = Bigram()
            local.load_state_dict(shared.state_dict())
            for number, lr in steps:
                local.zero_grad()
                local(tokens(number))["loss"].backward()
                torch.optim.SGD(local.parameters(), lr).step()
            sent = (shared.table - local.table).detach()
            if method == "sparseloco" and steps:  # a restarted group has a new name, and so an empty error buffer
                error = FaultTolerance.error_decay * errors.get(name, 0) + sent
                sent = compress(error)
                errors[name] = error - sent if index else 0  # the first round is the warm-up
            total += len(steps) * sent
            weight += len(steps) * (sent != 0 if method == "sparseloco" else 1)
        shared.table.grad = total / weight.clamp(min=1)
        outer_optimizer.step()
    return shared.table.detach()


@pytest.mark.parametrize(
    ("front_end", "method", "fault"),
    by_check([("loop", "sparseloco", "kill"), ("transformers", "diloco", "kill")], full=CASES),
)
def test_contract(tmp_path: Path, front_end: str, method: str, fault: str) -> None:
    output = launch(tmp_path, front_end, method, fault)
    events = read_events(tmp_path / "run")
    report = audit(events)
    assert report.finished and not report.broken and report.rounds, (report.broken, output)
    deaths = [e["code"] for e in events if e["kind"] == "died" and e["code"] not in (0, 143)]
    assert deaths == [-9] * (2 if fault == "kill all" else fault.startswith("kill")), output

    traces, rates = {}, {}
    for start in (e for e in events if e["kind"] == "start"):
        name, path = f"g{start['group']}:{start['life']}", tmp_path / f"trace-{start['pid']}.jsonl"
        traces[name] = [*map(json.loads, path.read_text().splitlines())] if path.exists() else []
        numbers = [e["samples"][0] for e in events if e["kind"] == "unit" and e["life"] == start["life"]]
        for number, update in zip(numbers, (t for t in traces[name] if "lr" in t), strict=True):
            assert update["batch"] == number % EPOCH_BATCHES
            rates[name, number] = update["lr"]

    # Each microbatch is trained on once, at a learning rate that the plain schedule has at about that progress.
    history = report.rounds.history
    named = [{name: [(n, rates[name, n]) for n in sorted(numbers)] for name, numbers in c.by.items()} for c in history]
    rounds = [list(groups.values()) for groups in named]
    trained = [number for groups in rounds for steps in groups for number, _ in steps]
    assert len(set(trained)) == len(trained)
    if fault == "early stop":
        assert END_STEP <= report.steps <= END_STEP + SYNC_STEPS
    else:
        assert sorted(trained) == list(range(STEPS * MICROBATCHES))
    done = 0
    for groups in rounds:
        before, done = done, done + sum(map(len, groups))
        for steps in groups:
            if fault in ("none", "kill all"):
                assert [lr for _, lr in steps] == RATES[before // MICROBATCHES : done // MICROBATCHES]
            nearby = RATES[max(0, before // MICROBATCHES - SYNC_STEPS) : done // MICROBATCHES + SYNC_STEPS]
            is_first_of_joiner = fault == "kill"  # it runs at the donor's step, which may be rounds old by then
            assert all(lr in nearby for _, lr in steps[is_first_of_joiner:])

    # The program counts each step once, in order, with its scheduler, and reports the loss of a whole step.
    for trace in traces.values():
        counted = [t for t in trace if "step" in t]
        assert all(b["step"] == a["step"] + 1 for a, b in itertools.pairwise(counted)), counted
        assert all(t["scheduled"] == t["step"] and 2.5 < t["loss"] < 5 for t in counted), counted

    expected, ends = (
        plain_training(named, method),
        [t for trace in traces.values() for t in trace if "weights" in t],
    )
    assert len(ends) >= 1 + (fault in ("none", "straggler", "early stop", "kill all"))
    for end in ends:
        if method == "sparseloco":  # rounding may decide which of two similar elements is sent
            assert torch.tensor(end["weights"]).dist(expected) < 0.05 * expected.dist(Bigram().table)
        else:
            torch.testing.assert_close(torch.tensor(end["weights"]), expected)
        assert end["counted"] == STEPS or fault == "early stop"


@pytest.mark.parametrize("front_end", FRONT_ENDS[1:])
def test_evaluations_see_the_outer_weights_and_leave_training_unchanged(tmp_path: Path, front_end: str) -> None:
    output = launch(tmp_path, front_end, "diloco", "none", BOTH_GROUPS, EVALUATES="1")
    rounds = [
        {name: [*zip(sorted(numbers), RATES[i * SYNC_STEPS :], strict=False)] for name, numbers in c.by.items()}
        for i, c in enumerate(audit(read_events(tmp_path / "run")).rounds.history)
    ]
    expected = [plain_training(rounds[:completed], "diloco") for completed in (1, 3, 4, 6)]
    first, second = ([*map(json.loads, path.read_text().splitlines())] for path in tmp_path.glob("trace-*"))
    for trace in (first, second):
        torch.testing.assert_close([torch.tensor(t["evaluated"]) for t in trace if "evaluated" in t], expected)
        assert [t["step"] for t in trace if "step" in t] == [*range(1, STEPS + 1)]
    assert first[-1] == second[-1] and "an evaluation changed" not in output
    assert output.count("differs between") == output.count("run.state differs between") == 2 * (front_end == "loop")
    if front_end == "transformers":
        saved = [load_file(tmp_path / f"out/checkpoint-{step}/model.safetensors")["table"] for step in (6, 12, 18, 24)]
        torch.testing.assert_close(saved, expected)
    elif front_end == "lightning":
        saved = torch.load(tmp_path / "out/step=10.ckpt", map_location="cpu")
        torch.testing.assert_close(saved["state_dict"]["model.table"], plain_training(rounds[:2], "diloco"))


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_a_synchronous_run_continues_semi_synchronously(tmp_path: Path, front_end: str) -> None:
    launch(tmp_path, front_end, "", "warm-up", code=143)
    rejection = launch(tmp_path, front_end, "diloco", "none", code=2)
    assert "--allow-change fault_tolerance.semi_sync_method\n" in rejection
    allow_change = "--allow-change=fault_tolerance.semi_sync_method"
    output = launch(tmp_path, front_end, "diloco", "none", allow_change, BOTH_GROUPS)
    events = read_events(tmp_path / "run")
    report, (change, *_) = audit(events), (e for e in events if e["kind"] == "change")
    assert report.finished and not report.broken and report.rounds, (report.broken, output)
    first = change["step"]
    rounds = [
        {name: [*zip(sorted(numbers), RATES[first + i * SYNC_STEPS :], strict=False)] for name, numbers in c.by.items()}
        for i, c in enumerate(report.rounds.history)
    ]
    trained = [number for groups in rounds for steps in groups.values() for number, _ in steps]
    assert first > 0 and sorted(trained) == [*range(first * MICROBATCHES, STEPS * MICROBATCHES)]
    lines = [json.loads(line) for path in tmp_path.glob("trace-*") for line in path.read_text().splitlines()]
    ends = [torch.tensor(line["weights"]) for line in lines if line.get("counted") == STEPS]
    torch.testing.assert_close(ends[0], plain_training(rounds, "diloco", synchronous_steps=first))
    defaults = "--fault_tolerance.sync_steps=30", "--outer_optimizer.lr=None"
    if front_end != "built-in":  # whose launcher doesn't start a finished run
        assert "can't continue synchronously" in launch(tmp_path, front_end, "", "none", *defaults, code=2)


def test_evaluating_twice_in_a_round_logs_a_warning(tmp_path: Path) -> None:
    output = launch(tmp_path, "loop", "diloco", "none", "--fault_tolerance.sync_steps=12", EVALUATES="1")
    assert "two evaluations in one round" in output


def test_a_run_that_ended_early_stays_ended_until_it_is_reopened(tmp_path: Path) -> None:
    """With a delay, the groups synchronize once more after the round in which one of them stopped."""
    overlap = "--fault_tolerance.fragment_sync_delay=1", "--fault_tolerance.fragment_update_alpha=0.5"
    reports = []
    for fault in ("early stop", "none", "reopen"):
        launch(tmp_path, "loop", "diloco", fault, *overlap)
        reports.append(audit(read_events(tmp_path / "run")))
    ended, again, reopened = reports
    assert all(report.finished and not report.broken for report in reports)
    assert END_STEP <= ended.steps < STEPS and not ended.rounds.never_sent
    assert again.rounds.history == ended.rounds.history
    assert reopened.steps == STEPS
    ends = [json.loads(path.read_text().splitlines()[-1]) for path in tmp_path.glob("trace-*")]
    first, second = (end["weights"] for end in ends if end["counted"] == STEPS)
    assert first == second
