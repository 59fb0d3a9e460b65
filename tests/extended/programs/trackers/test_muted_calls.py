"""The real clients of the trackers send no result while a program's output is muted."""

import importlib.util
import json
from pathlib import Path

import pytest
from tracker_services import wandb_service

from tests.extended.programs.trackers.test_wandb_runs import run

MUTED = """
from outlast.programs.effects.muted_output import MutedOutput
muted = MutedOutput()
Path("model.pt").touch()
"""


def test_wandb_gets_only_what_is_logged_before_and_after(tmp_path: Path) -> None:
    script = """
run = wandb.init()
log = wandb.log
log({"step": 1})
muted.begin()
log({"step": 2}), run.log({"step": 3}), run.alert("title", "text")
run.summary["best"] = 4
artifact = wandb.Artifact("model", "model")
artifact.add_file("model.pt")
run.link_artifact(wandb.log_artifact(artifact).wait(), "models"), run.log_model("model.pt")
muted.discard()
log({"step": 5})
launch_context.has_finished = True
"""
    with wandb_service() as service:
        run(tmp_path, service.env(tmp_path), MUTED + script)
    assert service.history("step") == [1, 5] and "best" not in json.loads(service.summary)


@pytest.mark.skipif(not importlib.util.find_spec("mlflow"), reason="mlflow isn't installed")
def test_mlflow_gets_parameters_but_no_results(tmp_path: Path) -> None:
    script = """
muted.begin()
import mlflow
mlflow.set_tracking_uri(Path("mlruns").absolute().as_uri())
run_id = mlflow.start_run().info.run_id
mlflow.log_params({"rate": 1}), mlflow.log_metrics({"first": 1}), mlflow.log_artifact("model.pt")
mlflow.log_metric("second", 2, synchronous=False).wait(), mlflow.log_text("text", "notes.txt")
muted.discard()
mlflow.log_metric("third", 3)
data = mlflow.get_run(run_id).data
assert (data.params, data.metrics) == ({"rate": "1"}, {"third": 3}) and not mlflow.MlflowClient().list_artifacts(run_id)
"""
    run(tmp_path, {"MLFLOW_ALLOW_FILE_STORE": "true", "MLFLOW_DISABLE_TELEMETRY": "true"}, MUTED + script)
