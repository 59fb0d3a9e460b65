"""A program's use of the real wandb client, in one process whose role the test chooses."""

import json
from pathlib import Path

import pytest
from forked import TORCH
from tracker_services import wandb_service

PRELUDE = """
import copy, os, pickle, random, urllib.request, wandb
from pathlib import Path
from unittest.mock import MagicMock
from runs import eventually
from outlast.programs.api.adapters.wandb_runs import follow_leader, share_runs
from outlast.config.context.launch_context import launch_context
from outlast.programs.trackers import wandb_client, wandb_shared_run
from outlast.utils.processes.shutdown import shut_down

share_runs(Path("records").absolute(), "", None, wandb)

def lead(is_leader=True):
    launch_context.has_begun = True
    follow_leader(MagicMock(), is_leader)
    return not wandb.run.disabled
"""
IMPATIENT = "wandb_shared_run.SCRIPT_WAIT_S = wandb_shared_run.TRAINING_WAIT_S = 2.0"


def run(directory: Path, env: dict[str, str], script: str) -> str:
    (directory / "script.py").write_text(f"{PRELUDE}{script}shut_down(0, 30.0)")  # as a rank does
    code, output = TORCH.run(directory, ["script.py"], **env)
    assert code == 0 and "Traceback" not in output, output
    return output


def test_the_programs_run_behaves_as_in_wandb_when_the_leader_changes(tmp_path: Path) -> None:
    script = """
with wandb.init(settings=wandb.Settings(silent=True), config={"given": 1}) as run:
    assert run is wandb.run is wandb.init() and run.name == "named-by-service" and run.url
    pickle.dumps(run)  # wandb lets only another process load an open run
    log = wandb.log
    assert lead()
    log({"step": 1})
    assert not lead(False) and wandb.init() is run
    pickle.loads(pickle.dumps(copy.deepcopy(run)))
    log({"step": 2})
    eventually(lead, "the run opens")
    log({"step": 3})
    launch_context.has_finished = True
assert wandb.run is None
second = wandb.init()
assert wandb.init(reinit="finish_previous") is wandb.run is not second
"""
    with wandb_service() as service:
        assert "warning: " not in run(tmp_path, service.env(tmp_path), script)
    assert service.history("step") == [1, 3] and service.exit_codes == [0, 0, 0] and len(service.run_ids) == 3


def test_a_process_that_starts_in_an_outage_sends_everything_later(tmp_path: Path) -> None:
    script = """
state, run, row = random.getstate(), wandb.init(config={"given": 1}), {}
assert not lead()
wandb.config.later, run.summary["best"] = 2, 3
for row["step"] in range(3):
    wandb.log(row)
urllib.request.urlopen(os.environ["WANDB_BASE_URL"] + "/end-outage")
eventually(lead, "the run opens")
assert random.getstate() == state
launch_context.has_finished = True
"""
    with wandb_service() as service:
        service.is_down = True
        assert "hasn't answered within" in run(tmp_path, service.env(tmp_path), IMPATIENT + script)
    assert service.history("step") == [0, 1, 2] and service.exit_codes == [0]
    assert json.loads(service.summary)["best"] == 3 and {"given", "later"} <= json.loads(service.config).keys()


def test_a_process_exits_if_its_run_never_opens(tmp_path: Path) -> None:
    script = """
wandb.init()
wandb.log({"step": 1})
launch_context.has_finished = True
wandb.finish()
"""
    with wandb_service() as service:
        service.is_down = True
        assert "is lost" in run(tmp_path, service.env(tmp_path), IMPATIENT + script)


@pytest.mark.parametrize("last_line", ["wandb.finish()", "pass"])
def test_a_finished_process_exits_during_an_outage(tmp_path: Path, last_line: str) -> None:
    script = f"""
wandb_client.FINISH_TIMEOUT_S = 3.0
wandb.init()
wandb_shared_run.SCRIPT_WAIT_S = 0.0
if hasattr(wandb.run.settings, "finish_timeout"):
    urllib.request.urlopen(os.environ["WANDB_BASE_URL"] + "/begin-outage")
wandb.log(dict(step=1))
launch_context.has_finished = True
{last_line}
"""
    with wandb_service() as service:
        assert "`wandb sync " in run(tmp_path, service.env(tmp_path), script)


def test_a_release_without_a_private_name_gets_a_warning(tmp_path: Path) -> None:
    script = """
del wandb.sdk.wandb_run.Run._finish
wandb.init()
lead(False)
wandb.log({"step": 1})
"""
    assert "lacks functions" in run(tmp_path, {"WANDB_MODE": "disabled"}, script)


def test_a_run_that_a_new_leader_fails_to_open_is_tried_again(tmp_path: Path) -> None:
    script = """
wandb_shared_run.REOPEN_INTERVAL_S = 0.0
wandb.init()
assert not lead(False)
(shared,) = outlast.programs.api.adapters.wandb_runs.opened
init, failures = shared._init, [wandb.errors.CommError("the proxy is restarting")] * 2

def init_or_fail(**kwargs):
    if failures and kwargs.get("mode") != "disabled":
        raise failures.pop()
    return init(**kwargs)

shared._init = init_or_fail
assert not lead()
wandb.log({"step": 1})
eventually(lead, "the run opens")
wandb.log({"step": 2})
launch_context.has_finished = True
"""
    with wandb_service() as service:
        output = run(tmp_path, service.env(tmp_path), f"import outlast{script}")
    assert output.count("until a retry succeeds") == 1 and service.history("step") == [1, 2]
