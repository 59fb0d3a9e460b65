"""No secret of a launched script reaches the store, the alerts or a file that other users can read."""

import sys

from forked import outlast

from tests.unit.programs.state.test_secrets import files_with

SCRIPT = """
import os, sys, time, torch, outlast
from pathlib import Path

torch.manual_seed(0)
model, data = torch.nn.Linear(4, 1), [torch.randn(4, 4) for _ in range(4)]
model.db_password, model.hf_token = Path("password").read_text(), sys.argv[2]
optimizer = torch.optim.SGD(model.parameters(), 0.1)
print({"db_password": model.db_password}, sys.argv, os.environ["REPORT_API_KEY"])
with outlast.run("run", model, optimizer, data=data, steps=4, checkpoint_every=1) as run:
    if os.environ["FAILS"] == "at once":
        raise RuntimeError(f"no access with {model.db_password} {model.hf_token} {os.environ['REPORT_API_KEY']}")
    for step in run:
        for x in step:
            model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        used = run.state["used"] = f"{model.db_password} {model.hf_token} {os.environ['REPORT_API_KEY']}"
        if step == 3 and os.environ["FAILS"]:
            while not any(Path("../store/checkpoints").glob("*/manifest.json")):
                time.sleep(0.05)
            print(f"retrying with {used}")
            raise outlast.errors.UserError(f"login failed with {used}")
"""


def test_marked_secrets_stay_on_the_host_and_can_be_replaced(tmp_path):
    store, alerts = tmp_path / "store", tmp_path / "alerts"
    (tmp_path / "alert.py").write_text(
        f"import sys; print(sys.argv, sys.stdin.read(), file=open({str(alerts)!r}, 'a'))"
    )
    for number, fails in enumerate(["at once", "in step 3", ""]):
        (host := tmp_path / f"host{number}").mkdir()
        (host / "train.py").write_text(SCRIPT)
        (host / "password").write_text(f"MARK_attribute_{number}")
        flags = ["--groups=1", "--run-dir=run", "--page=off", f"--checkpoint.store={store}"]
        flags += ["--alerts.to", f"{sys.executable} -S {tmp_path}/alert.py --token MARK_alert_{number}"]
        args = ["--", "--hf_token", f"MARK_argument_{number}"]
        env = {"REPORT_API_KEY": f"MARK_variable_{number}", "FAILS": fails}
        result = outlast("launch", "train.py", *flags, *args, cwd=host, **env)
        assert bool(result.returncode) == bool(fails), result.stdout + result.stderr
        assert not [file for file in files_with(host / "run", "MARK") if file.stat().st_mode & 0o077]
    assert "resumed from step" in result.stdout and "warning" not in result.stdout, result.stdout
    assert not files_with(store, "MARK") and files_with(store, "login failed with <secret> <secret> <secret>")
    sent = alerts.read_text().replace("'--token', 'MARK_alert", "")
    assert "no access with <secret>" in sent and "MARK" not in sent


FAILING_EARLY = """
import os
from pathlib import Path

os.environ["REPORT_API_KEY"], access_token = Path(".env").read_text().split()
print("using", os.environ["REPORT_API_KEY"])
raise RuntimeError(f"{'.' * 178} {access_token} was denied")
"""


def test_a_secret_that_the_script_has_read_is_in_no_part_of_an_early_error(tmp_path):
    (tmp_path / "train.py").write_text(FAILING_EARLY)
    (tmp_path / ".env").write_text("MARK_q7Zx9Kp2 MARK_w3Yv8Jr5")
    flags = ["--groups=1", "--run-dir=run", "--page=off", f"--checkpoint.store={tmp_path}/store"]
    result = outlast("launch", "train.py", *flags, cwd=tmp_path, HF_TOKEN="MARK_pasted_1\r")
    output = result.stdout + result.stderr
    assert result.returncode == 1 and "using <secret>" in output and "MARK" not in output
    assert "warning: HF_TOKEN ends with a carriage return" in output
    assert not files_with(tmp_path / "store", "MARK") and files_with(tmp_path / "store", "<secret> was denied")
