"""Every option in a script's help has an effect on a script.

An option is shown by a loop in this process (`IN_PROCESS`), by a real launch (`@shows`), or by a test in another file
that needs hosts, Ray or GPUs (`ELSEWHERE`). The evidence is what the run does, never that a setting was parsed.
"""

import ast
import contextlib
import errno
import json
import re
import shlex
import signal
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pytest
import torch
from paths import ROOT
from torch import nn

import outlast
from outlast.config.context.launch_context import launch_context
from outlast.config.context.rank_plan import RankPlan
from outlast.config.settings import Settings, with_values
from outlast.config.sources.script_settings import load_script_settings
from outlast.config.validation import check_settings
from outlast.core.checkpoint import writer
from outlast.core.events import read_events
from outlast.core.run_dir import checkpoint_files
from outlast.errors import EXIT_OK, EXIT_STOPPED

FT = "--fault_tolerance."
STEPS = 8


class Outcome(NamedTuple):
    """What a run has done."""

    code: int | str | None
    steps: list[int]
    checkpoints: list[int]
    weights: list[float]
    rounds: int


def settings_of(flags: str) -> Settings:
    """Return the settings that flags give. A test compares this with the parser, which is slower than a run."""
    values: dict[str, Any] = {}
    for key, _, text in (flag.removeprefix("--").partition("=") for flag in shlex.split(flags)):
        values[key] = text.split(",") if key.endswith(("allow_change", "per_model_fragment")) else text
        with contextlib.suppress(ValueError):
            values[key] = json.loads(text)
    return with_values(Settings(), values)


def train(flags: str, steps: int = STEPS, scale: float = 1.0, at_step: Callable[[int], Any] = int) -> Outcome:
    """Run a loop in the directory `run`, with these settings and without peers."""
    check_settings(config := settings_of(f"--job.run_dir=run {flags}"))
    torch.manual_seed(0)
    blocks = nn.ModuleList(nn.Linear(8, 8) for _ in range(4))
    model, optimizer = nn.ModuleDict({"layers": blocks}), torch.optim.SGD(blocks.parameters(), 0.1)
    code, seen, options = EXIT_OK, [], {"microbatches": 3, "seed": 0, "check": False, "untracked": ["*"]}
    try:
        with (
            mock.patch.multiple(launch_context, plan=RankPlan(config), has_begun=False, has_finished=False),
            outlast.run("unused", model, optimizer, steps=steps, **options) as run,
        ):
            for step in run:
                seen.append(int(step))
                at_step(step)
                for _ in step:
                    (nn.Sequential(*blocks)(torch.randn(4, 8)).square().mean() * scale).backward()
                optimizer.step()
                optimizer.zero_grad()
    except SystemExit as e:
        code = e.code
    weights = nn.utils.parameters_to_vector(model.parameters()).tolist()
    rounds = sum(event["kind"] == "commit" for event in read_events("run"))
    return Outcome(code, seen, sorted(checkpoint_files.checkpoint_steps(Path("run"))), weights, rounds)


def weights(flags: str) -> list[float]:
    outcome = train(f"{flags} --checkpoint.enable=false")
    assert outcome.code == EXIT_OK
    return outcome.weights


def rounds(flags: str) -> int:
    return train(f"{flags} --checkpoint.enable=false").rounds


def checkpoints(flags: str) -> list[int]:
    return train(flags, steps=5).checkpoints


def stored_steps(flags: str) -> bool:
    train(flags, steps=1)
    return any(Path("store").rglob("manifest.json"))


def steps_with_nan(flags: str) -> list[int]:
    return train(flags, scale=torch.nan).steps


def steps_with_a_full_disk(flags: str) -> list[int]:
    def write(run_dir: Path, step: int, *args: Any, write: Any = writer.write_checkpoint_files) -> int:
        if step <= 2:
            raise OSError(errno.ENOSPC, "No space left on device")
        return write(run_dir, step, *args)

    with mock.patch.object(writer, "write_checkpoint_files", write):
        return train(flags, steps=3).steps


def steps_of_a_second_start(flags: str, steps: int = 3) -> list[int]:
    train(EACH_STEP, steps=3)
    return train(flags, steps).steps


def steps_of_a_longer_run(flags: str) -> list[int]:
    return steps_of_a_second_start(flags, steps=4)


def slow_disk(released: threading.Event, limit_s: float) -> Any:
    """Return a context manager in which a checkpoint's write waits for an event, but no longer than `limit_s`."""

    def write(*args: Any, write: Any = writer.write_checkpoint_files) -> int:
        released.wait(limit_s)
        return write(*args)

    return mock.patch.object(writer, "write_checkpoint_files", write)


def waits_for_the_disk(flags: str) -> bool:
    released, found = threading.Event(), []

    def at_step(step: int) -> None:
        if step == 2:
            found.extend(checkpoint_files.checkpoint_steps(Path("run")))
            released.set()

    with slow_disk(released, 0.05 if "disabled" in flags else 60):
        train(flags, steps=2, at_step=at_step)
    return bool(found)


def saves_when_stopped(flags: str) -> bool:
    with slow_disk(released := threading.Event(), 60 if flags.strip() else 0.3):
        outcome = train(flags, at_step=lambda step: step == 2 and signal.raise_signal(signal.SIGTERM))
        released.set()
    for thread in threading.enumerate():
        if isinstance(thread, writer.WriterThread):
            thread.join()
    return outcome.code == EXIT_STOPPED and bool(outcome.checkpoints)


EACH_STEP = "--checkpoint.interval=1 --checkpoint.async_mode=disabled"
DILOCO = f"{FT}semi_sync_method=diloco {FT}sync_steps=4"
OUTER = f"{DILOCO} --outer_optimizer.lr=0.3"
"""By default one group's outer step changes nothing."""
FRAGMENTS = f"{OUTER} {FT}num_fragments=2"
SPARSE = f"{FT}semi_sync_method=sparseloco {FT}sync_steps=2"
IN_PROCESS: list[tuple[str, str, Callable[[str], Any]]] = [
    ("--training.accumulation=float", "", weights),
    ("--training.max_skipped_steps=2", "", steps_with_nan),
    ("--checkpoint.enable=false", "", checkpoints),
    ("--checkpoint.interval=4", "", checkpoints),
    ("--checkpoint.async_mode=disabled", "--checkpoint.interval=1", waits_for_the_disk),
    ("--checkpoint.keep_latest_k=1", EACH_STEP, checkpoints),
    ("--checkpoint.keep_every=2", EACH_STEP, checkpoints),
    ("--checkpoint.store=store", "", stored_steps),
    ("--checkpoint.max_unsaved_steps=2", EACH_STEP, steps_with_a_full_disk),
    ("--checkpoint.stop_grace_s=0.1", "", saves_when_stopped),
    ("--checkpoint.allow_change=steps", "", steps_of_a_longer_run),
    ("--checkpoint.load_step=1", "", steps_of_a_second_start),
    (f"{FT}semi_sync_method=diloco", "", rounds),
    (f"{FT}sync_steps=2", DILOCO, rounds),
    (f"{FT}sync_seconds=1e-9", DILOCO, rounds),
    (f"{FT}num_fragments=2", OUTER, weights),
    (f"{FT}fragment_pattern=sequential", FRAGMENTS, weights),
    (f"{FT}module_fqns_per_model_fragment='layers.0,layers.1 layers.2 layers.3'", FRAGMENTS, weights),
    (f"{FT}fragment_update_alpha=0.5", FRAGMENTS, weights),
    (f"{FT}codec=bf16", DILOCO, weights),
    (f"{FT}should_quantize=true", DILOCO, weights),
    (f"{FT}error_feedback=true", f"{DILOCO} {FT}codec=int4", weights),
    (f"{FT}density=0.25", SPARSE, weights),
    (f"{FT}error_decay=0.1", SPARSE, weights),
    ("--outer_optimizer.lr=0.3", DILOCO, weights),
    ("--outer_optimizer.momentum=0.5", OUTER, weights),
    ("--outer_optimizer.nesterov=false", OUTER, weights),
]
"""A flag, the flags that it needs, and the observation that it changes."""
_baselines: dict[tuple[str, Any], Any] = {}


def option_of(flag: str) -> str:
    return flag.partition("=")[0]


@pytest.mark.parametrize(("flag", "common", "observe"), IN_PROCESS, ids=[option_of(case[0]) for case in IN_PROCESS])
def test_a_setting_changes_what_a_loop_does(
    flag: str, common: str, observe: Callable[[str], Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def observed(name: str, flags: str) -> Any:
        (tmp_path / name).mkdir()
        monkeypatch.chdir(tmp_path / name)
        return observe(flags)

    if (common, observe) not in _baselines:
        _baselines[common, observe] = observed("without", common)
    assert observed("with", f"{common} {flag}") != _baselines[common, observe]


def test_the_parser_gives_the_loop_the_same_settings() -> None:
    flags = " ".join(flag for flag, *_ in IN_PROCESS)
    assert load_script_settings(shlex.split(flags)) == settings_of(flags)


def test_the_observed_weights_differ_only_by_a_setting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    found = []
    for name in "ab":
        (tmp_path / name).mkdir()
        monkeypatch.chdir(tmp_path / name)
        found.append(weights(DILOCO))
    assert found[0] == found[1]


ELSEWHERE = {
    "launch/multinode/test_store_discovery.py": {
        "--with-others": "test_a_run_survives_the_lighthouses_host_all_hosts_and_an_outage_of_the_bucket",
        "--nodes-per-group": "test_a_group_that_spans_hosts_needs_only_the_bucket",
    },
    "launch/multinode/test_nat.py": {
        f"{FT}public_address": "test_an_unreachable_host_and_a_wrong_token_disturb_nobody"
    },
    "launch/multinode/test_addresses.py": {f"{FT}port_range": "test_all_listeners_stay_in_the_port_range"},
    "launch/ray/test_ray.py": {
        "--ray": "test_a_run_is_bitwise_identical_after_a_node_is_killed_and_another_added",
        "--ray-resources": "test_mistakes_on_a_cluster_end_the_launch_with_their_exit_codes",
    },
    "launch/store/test_saved_models.py": dict.fromkeys(
        ("--checkpoint.upload_trainer_checkpoints", "--checkpoint.max_restore_gb"),
        "test_all_checkpoints_are_stored_and_rotated_without_a_download",
    ),
    "launch/outputs/test_foreign_files.py": {
        "--checkpoint.exclude": "test_excluded_paths_are_neither_stored_nor_undone"
    },
    "launch/test_remedies.py": {"--survive": "test_an_unmodified_script_is_given_a_flag_that_works"},
    "faults/test_mixed_hardware.py": {
        f"{FT}mixed_hardware": "test_the_rejection_names_the_option_with_which_the_run_resumes",
    },
    "faults/test_work_at_risk.py": {"--checkpoint.interval_s": "test_checkpoints_by_time_change_no_bit"},
    "launch/test_watch_store.py": {
        "--preemption-notice": "test_a_preempted_host_and_its_successor_are_seen_through_an_outage"
    },
    "frameworks/evaluation/test_divided_evaluation.py": {
        f"{FT}divide_evaluation": "test_turning_division_off_changes_no_metric"
    },
    "programs/loops/test_launch.py": {"--find-loops": "test_finding_loops_can_be_forbidden_or_forced"},
    "launch/rank/unmodified/test_own_resume.py": {
        "--own-resume": "test_a_script_resumes_by_itself_after_failures_and_on_another_host"
    },
    "programs/api/test_rechecks.py": {f"{FT}max_rollback_s": "test_the_rollback_budget_applies_to_scripts"},
    "gpu/test_custom_loops.py": {"--gpus-per-rank": "test_a_model_that_spans_gpus_is_launched_and_healed"},
    "gpu/test_launch.py": {f"{FT}process_group": "test_a_kill_changes_no_bit"},
    "gpu/test_script_settings.py": dict.fromkeys(
        ("--training.deterministic", "--training.require_deterministic", "--training.device", f"{FT}outer_device"),
        "test_a_setting_changes_how_a_script_uses_its_gpus",
    ),
}
"""For each file below the tiers, the options that it shows, each with a test that launches a script with it."""


def reachable_strings(name: str, test: str) -> set[str]:
    """Return the string literals of a test, and of the fixtures, helpers and constants that it leads to."""
    source = "\n".join(file.read_text() for file in sorted(ROOT.glob(f"tests/*/{name}"), reverse=True))
    definitions = {}
    for node in ast.parse(source).body:
        targets = [ast.unparse(target) for target in node.targets] if isinstance(node, ast.Assign) else []
        definitions |= dict.fromkeys(targets or [getattr(node, "name", "")], node)
    strings, pending = set(), [definitions.pop(test)]
    while pending:
        for node in ast.walk(pending.pop()):
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                strings.add(node.value)
            elif isinstance(node, ast.Name | ast.arg) and (used := ast.unparse(node).partition(":")[0]) in definitions:
                pending.append(definitions.pop(used))
    return strings


@pytest.mark.parametrize("name", ELSEWHERE)
def test_the_named_tests_launch_a_script_with_their_option(name: str) -> None:
    for option, test in ELSEWHERE[name].items():
        text = "\n".join(reachable_strings(name, test))
        assert re.search(rf"{re.escape(option)}(?![\w-])", text) and ".py" in text, option
