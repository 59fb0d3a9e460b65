"""transformers' callback and the real MLflow client, with a stand-in for a tracking server that has an outage."""

import importlib.util
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from forked import FRAMEWORKS

pytestmark = pytest.mark.skipif(not importlib.util.find_spec("mlflow"), reason="mlflow isn't installed")

SCRIPT = """
import os, urllib.request
from runs import eventually
from transformers import TrainerControl, TrainerState, TrainingArguments
from transformers.integrations import integration_utils
from outlast.programs.trackers import mlflow_callback

mlflow_callback.defer_during_outages(integration_utils)
mlflow_callback.RETRY_INTERVAL_S = 0.0
callback, args = integration_utils.MLflowCallback(), TrainingArguments("out", use_cpu=True, report_to=[])
state, control = TrainerState(), TrainerControl()

def log():
    state.global_step += 1
    callback.on_log(args, state, control, {"loss": 1.0})
    return callback._ml_flow.active_run()

callback.on_train_begin(args, state, control)
assert not log() and not log()
urllib.request.urlopen(os.environ["MLFLOW_TRACKING_URI"] + "/end-outage")
eventually(log, "the run opens")
callback.on_train_end(args, state, control)
callback._ml_flow.flush_async_logging()
print("last step", state.global_step)
"""


def test_a_new_leader_trains_through_an_outage_and_sends_its_metrics_later(tmp_path: Path) -> None:
    is_up, steps = threading.Event(), list[int]()

    class Tracking(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "{}")
            if self.path == "/end-outage":
                is_up.set()
            if not is_up.is_set():
                self.send_error(503)
                return
            steps.extend(int(metric["step"]) for metric in request.get("metrics", ()))
            info = {"run_id": "a" * 32, "experiment_id": "0", "status": "RUNNING", "lifecycle_stage": "active"}
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps({"run": {"info": info}, "run_info": info}).encode())

        def do_POST(self) -> None:
            self.do_GET()

        def log_message(self, format: str, *args: Any) -> None:
            pass

    (tmp_path / "script.py").write_text(SCRIPT)
    with ThreadingHTTPServer(("127.0.0.1", 0), Tracking) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        env = {"MLFLOW_TRACKING_URI": f"http://127.0.0.1:{server.server_port}", "MLFLOW_DISABLE_TELEMETRY": "true"}
        code, output = FRAMEWORKS.run(tmp_path, ["script.py"], **env)
        server.shutdown()
    assert code == 0 and output.count("MLflow doesn't answer") == 1, output
    assert f"last step {len(steps)}" in output and sorted(steps) == [*range(1, len(steps) + 1)]
