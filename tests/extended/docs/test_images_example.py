"""examples/images learns its task, and two groups with a kill produce the weights of one process."""

import os
import re

import torch
from forked import Forked, outlast
from holds import Hold, hold_env
from paths import ROOT

SCRIPT, ARGS = ROOT / "examples" / "images" / "train.py", ["--epochs=3", "--images=600"]


def test_the_classifier_learns_and_a_kill_changes_no_bit(tmp_path):
    out, env = tmp_path / "out.txt", os.environ | {"OUTLAST_DATA_PARALLEL": "2"}
    assert Forked([str(SCRIPT), *ARGS], out, None, env, tmp_path).wait(120.0) == 0, out.read_text()
    assert float(re.search(r"best accuracy ([\d.]+)%", out.read_text())[1]) > 60
    expected = torch.load(tmp_path / "classifier.pt")
    (tmp_path / "classifier.pt").unlink()

    options = [
        "--groups=2",
        "--data-parallel=2",
        "--fault_tolerance.min_replica_size=2",
        "--chaos=kill g0 at step 4",
    ]
    done = outlast("launch", SCRIPT, *options, "--", *ARGS, cwd=tmp_path, **hold_env(Hold(7, deaths=1)))
    assert done.returncode == 0, done.stdout + done.stderr
    assert "the global batch size is 64" in done.stdout and "healed from" in done.stdout
    torch.testing.assert_close(torch.load(tmp_path / "classifier.pt"), expected, rtol=0, atol=0)
    assert expected["0.1.num_batches_tracked"] == 3 * 19
