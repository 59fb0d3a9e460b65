"""What each entry point decides for each combination of sources, observed just before it would start to train.

To record `data/golden_settings.json`, run this file, and read the differences.
"""

import contextlib
import itertools
import json
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import torch

import outlast
import outlast.script
from outlast.config import Settings, leaf_values
from outlast.config.context.launch_context import LaunchContext, launch_context
from outlast.config.context.rank_plan import RankPlan
from outlast.core.store.signed_json import sign
from outlast.errors import UserError
from outlast.launch.script import launch_command
from outlast.trainer.commands.train import train_command

GOLDEN = Path(__file__).parents[1] / "data" / "golden_settings.json"
SCRIPT, TRAINER, RANK, TRAIN = "launch train.py", "launch", "script train.py --fault_tolerance.enable", "train"
BUCKET = "--lighthouse=127.0.0.1:1 --bucket=bucket --fault_tolerance.semi_sync_method=diloco"

VALUES = {
    "training.accumulation": ("float", "exact", "float"),
    "training.deterministic": (False, False, True),
    "checkpoint.interval": (2, 3, 4),
    "checkpoint.interval_s": (20, 30, 40),
    "checkpoint.store": ("stored", "file", "flag"),
    "checkpoint.allow_change": ([], ["training.steps"], ["training.max_skipped_steps"]),
    "checkpoint.load_step": (-1, 3, 4),
    "fault_tolerance.recheck": (0.2, 0.3, 0.4),
    "fault_tolerance.detection": (3, "lan", "wan"),
}
"""Each setting's value in the stored run, in the config file and as a flag."""
ARGUMENTS = {"exact": True, "deterministic": False, "checkpoint_every": 5, "checkpoint_every_s": 50}
ARGUMENTS |= {"store": "script", "allow_change": ["epochs"], "load_step": 5, "recheck": 0.5}
FLAGS = [f"--{key}={values[2]}" for key, values in VALUES.items()]
LAYOUT = "fault_tolerance.group_size = 2\nparallelism.data_parallel_shard_degree = 2\n"


def _toml(column: int) -> str:
    return "".join(f"{key} = {json.dumps(values[column])}\n" for key, values in VALUES.items())


FILES = {
    "train.py": "",
    "file.toml": _toml(1),
    "layout.toml": LAYOUT,
    "stored/config.toml": _toml(0) + LAYOUT,
    "exact/config.toml": 'training.accumulation = "exact"\nfault_tolerance.group_size = 2',
    "ddp/start/values.json": '{"batch_multiplier": 2, "default_seed": 7, "time_s": 1.0, "data_parallel": 2}',
    "again/script.json": '{"script": ["train.py"], "groups": 5, "ranks": 2, "flags": ["--survive=check=false", '
    '"--training.deterministic=false"]}',
}
SHARED = {"fault_tolerance.group_size": 2, "fault_tolerance.detection": 5.0, "checkpoint.interval": 6}


def _product(*choices: tuple[str, ...]) -> list[str]:
    return [" ".join(filter(None, words)) for words in itertools.product(*choices)]


_FILES = ("", "--job.run_dir=stored", "--config=file.toml", "--job.run_dir=stored --config=file.toml")
_SIZES = ("", "--groups=1", "--ranks-per-group=1", "--fault_tolerance.group_size=1", "--data-parallel=4")
_DDP = ("", "--data-parallel=2", "--data-parallel=2 --training.accumulation=exact")
COMMANDS = [
    *_product((SCRIPT,), _FILES, ("", "FLAGS"), ("", "ARGUMENTS")),
    *_product((TRAINER, TRAIN), _FILES, ("", "FLAGS")),
    *_product((RANK,), ("", "FLAGS"), ("", "ARGUMENTS")),
    *_product((SCRIPT, RANK), ("--job.run_dir=new", "--job.run_dir=exact", "--job.run_dir=ddp"), _DDP),
    *_product((SCRIPT,), ("--run-dir=stored", "--run-dir=new --config=layout.toml"), ("", "--with-others"), _SIZES),
    *_product(("launch --run-dir=again",), (*_SIZES, "--no-survive", "FLAGS")),
    *_product((SCRIPT,), (BUCKET,), _FILES[:3], ("", "FLAGS", "--checkpoint.no-enable"), ("", "SHARED")),
    *_product((SCRIPT, TRAINER), ("--with-others --checkpoint.store=flag",), ("", "--run-dir=new")),
    *_product(("script train.py", TRAIN), ("GROUP_ID",), ("", "--fault_tolerance.replica_id=2")),
]
"""FLAGS and ARGUMENTS stand for the constants, SHARED for a bucket with a run, and GROUP_ID for that variable."""


class _Reached(BaseException):
    """Carries the arguments of the call that would start processes or training."""


def _stop(*args: Any, **kwargs: Any) -> None:
    raise _Reached(*args, kwargs)


@contextlib.contextmanager
def _without_training() -> Iterator[None]:
    stops = (
        "launch.supervisor.Supervisor.__init__",
        "script.run_script",
        "trainer.launching.worker.run_rank",
        "programs.api.run.CustomLoop",
    )
    skipped = [
        "trainer.corpus.build.check_inputs",
        "trainer.commands.launch.check_stored_config",
        "programs.api.run.open_events",
    ]
    for module in ("script", "launch.script", "trainer.commands.launch", "trainer.commands.train"):
        skipped += [f"{module}.exit_on_stop_signal", f"{module}.ignore_output_errors"]
    with contextlib.ExitStack() as stack:
        for name in stops:
            stack.enter_context(mock.patch(f"outlast.{name}", _stop))
        for name in (*skipped, "script.atexit"):
            stack.enter_context(mock.patch(f"outlast.{name}"))
        stack.enter_context(mock.patch("time.strftime", return_value="TIME"))
        stack.enter_context(mock.patch("secrets.randbelow", return_value=99))
        stack.enter_context(mock.patch.dict(os.environ, OUTLAST_TOKEN="secret"))
        stack.enter_context(mock.patch.dict(vars(launch_context), vars(LaunchContext())))
        yield


def _changed(config: Settings) -> dict[str, Any]:
    defaults = dict(leaf_values(type(config)()))
    return {key: value for key, value in leaf_values(config) if value != defaults[key]}


def _start(entry: str, args: list[str]) -> tuple[RankPlan | None, dict[str, Any]]:
    """Run a command, and return what its ranks would get, and what else it has decided."""
    try:
        return None, {
            "exit": {"launch": launch_command, "script": outlast.script.main, "train": train_command}[entry](args)
        }
    except UserError as e:
        return None, {"exit": e.exit_code}
    except _Reached as reached:
        if entry != "launch":
            return reached.args[0] if entry == "script" else RankPlan(reached.args[0]), {}
        _, options, directory, *_ = reached.args
    plan = RankPlan(
        options.config, "life", program=options.program, options=options.script_options, origins=options.origins
    )
    placement = type(options.placement).__name__
    return plan, {"launch": [options.groups, options.ranks, options.is_open, placement, directory.path.name]}


def _open_run(plan: RankPlan, arguments: dict[str, Any]) -> dict[str, Any]:
    launch_context.adopt(plan)
    try:
        outlast.run("own", torch.nn.Linear(1, 1), steps=9, microbatches=2, seed=0, **arguments)
    except _Reached as reached:
        config, *_, others = reached.args
        return _changed(config) | {
            name: others[name] for name in ("microbatches", "checkpoint_interval", "recheck_rate")
        }
    raise AssertionError("the run has begun")


def observe(command: str) -> dict[str, Any]:
    """Return what a command decides, as JSON and without the settings that keep their defaults."""
    entry, *words = command.split()
    args = [word for word in words if not word.isupper()] + (FLAGS if "FLAGS" in words else [])
    with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory), _without_training():
        for name, text in FILES.items():
            Path(name).parent.mkdir(parents=True, exist_ok=True)
            Path(name).write_text(text)
        if "SHARED" in words:
            Path("bucket").mkdir()
            shared = {"program": "script", "origin": "", "values": SHARED}
            Path("bucket/settings").write_bytes(sign("secret", "settings", shared))
        if "GROUP_ID" in words:
            os.environ["REPLICA_GROUP_ID"] = "1"
        plan, result = _start(entry, args)
        if plan and plan.program:
            result |= plan.options.to_dict() | _open_run(plan, ARGUMENTS if "ARGUMENTS" in words else {})
        elif plan:
            result |= _changed(plan.config)
    return json.loads(json.dumps(result))


if __name__ == "__main__":
    lines = [f"{json.dumps(command)}: {json.dumps(observe(command))}" for command in COMMANDS]
    GOLDEN.write_text("{\n" + ",\n".join(lines) + "\n}\n")
