"""The profiler writes a trace of the configured steps without affecting training."""

import gzip
import json
from pathlib import Path

from tiny_runs import digests_of, tiny_config, trained

from outlast.trainer.profiling import Profiler


def test_a_trace_holds_the_configured_steps_and_does_not_change_digests(tmp_path: Path):
    plain = tiny_config(tmp_path / "plain")
    trained(plain)
    config = tiny_config(tmp_path / "traced", profiling={"enable": True, "first_step": 3, "steps": 2})
    trained(config)
    assert digests_of(config) == digests_of(plain)
    (file,) = (tmp_path / "traced/profile").iterdir()
    assert file.name == "g0.0-steps-3-4.json.gz"
    names = {event.get("name") for event in json.loads(gzip.decompress(file.read_bytes()))["traceEvents"]}
    assert {"step 3", "step 4", "aten::mm"} <= names and not {"step 2", "step 5"} & names
    resumed = Profiler(config.profiling, tmp_path / "traced", 0, 0)
    for step in (5, 6, 7):
        with resumed.step(step):
            pass
    assert {f.name for f in file.parent.iterdir()} == {file.name, "g0.0-steps-5-6.json.gz"}


def test_inner_steps_are_traced_in_semi_synchronous_mode(tmp_path: Path):
    semi_sync = {"semi_sync_method": "diloco", "sync_steps": 4}
    config = tiny_config(tmp_path, fault_tolerance=semi_sync, profiling={"enable": True, "first_step": 2, "steps": 2})
    trained(config)
    assert [file.name for file in (tmp_path / "profile").iterdir()] == ["g0.0-steps-2-3.json.gz"]
