"""`outlast replay` on torchtitan runs."""

import json

import pytest
from cases import in_full
from replays import files_of

from tests.system.titan.test_trainer import launch


def replayed_step(server, directory, run_dir, step, **env):
    before = files_of(directory / run_dir.partition("/")[0])
    # The server has imported `datasets`, so the replay can't move that library's cache.
    options = ["--step", step, "--json", "--allow-write", server.cache]
    code, text = server.run(directory, ["-m", "outlast.cli", "replay", run_dir, *options], **env)
    assert code == 0, text
    assert files_of(directory / run_dir.partition("/")[0]) == before
    return json.loads(text[text.index("{") :])["step"]


@pytest.mark.parametrize(("version", "case"), [("0.3", "moe-dp2-ep2"), *in_full(("0.5", "llama-pp2"))])
def test_a_launched_script_replays_with_its_samples_as_text(titan, tmp_path, version, case):
    launch(titan(version), tmp_path, f"{case}-steps8-checkpoint4", "output", "kill g1 at step 3")
    step = replayed_step(titan(version), tmp_path, "output/outlast", 7)
    assert all(sample["text"] for microbatch in step["microbatches"] for sample in microbatch["samples"])
    assert all(microbatch["samples"] for microbatch in step["microbatches"])
    assert sum(layer["grad_norm"] ** 2 for layer in step["layers"]) == pytest.approx(step["grad_norm"] ** 2, rel=1e-4)


def test_an_unseeded_module_replays_from_the_start(titan, tmp_path):
    env = {"CASE": "llama-seed0-steps4"}
    words = ["-m", "outlast.cli", "launch", "-m", "torchtitan.train", "--run-dir=run", "--groups=2"]
    code, text = titan("0.3").run(tmp_path, [*words, "--", "--module", "titan_configs", "--config", "tiny"], **env)
    assert code == 0, text
    assert replayed_step(titan("0.3"), tmp_path, "run", 3, **env)["step"] == 3
