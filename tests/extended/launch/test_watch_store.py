"""One spot host after another, seen from a machine that has only the store's URL."""

import json

from forked import outlast
from metadata_server import AWS_NOTICE, MetadataServer
from remote_stores import bucket, server  # noqa: F401 (fixtures)
from runs import Process, Shell, eventually

from outlast.errors import EXIT_OK, EXIT_STOPPED

SCRIPT = """
import os, time, torch, outlast

torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW(model.parameters())
with outlast.run("alone", model, optimizer, steps=200, microbatches=1, checkpoint_every=10) as run:
    for step in run:
        for microbatch in step:
            time.sleep(float(os.environ["PACE"]))
            model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
"""


def test_a_preempted_host_and_its_successor_are_seen_through_an_outage(tmp_path, server, bucket):  # noqa: F811
    def launch(host, pace_s, flags=""):
        (tmp_path / host).mkdir()
        line = f"outlast launch ../train.py --groups 1 --checkpoint.store {store} {flags}"
        return Shell(tmp_path / f"{host}.out", line, tmp_path / host, {"PACE": str(pace_s)})

    def wait_for(text):
        eventually(lambda: text in watch.output(), f"{text!r} in {watch.out}")

    store, cache = f"{bucket}/watched", str(tmp_path / "cache")
    (tmp_path / "train.py").write_text(SCRIPT)
    env = {"OUTLAST_CACHE": cache, "AWS_MAX_ATTEMPTS": "1"}
    watch = Process(tmp_path / "watch.out", "watch", store, "--at=127.0.0.1:0", env=env)
    with MetadataServer() as metadata:
        first = launch("first", 0.3, f"--preemption-notice aws={metadata.url}")
        wait_for("training  step")
        metadata.notice = AWS_NOTICE
        assert first.end() == EXIT_STOPPED, first.output()
    assert f"outlast audit {store}" in first.output() and first.output().endswith(f"with the store {store}\n")
    wait_for("preempted  step")
    assert "at risk" not in watch.output().splitlines()[-1]

    server.stop()
    try:
        wait_for("keeps trying")
    finally:
        server.start()
    second = launch("second", 0)
    assert second.end() == EXIT_OK and "new run" not in second.output(), second.output()
    assert f"outlast download {store} DIR" in second.output()
    assert "warning" not in first.output() + second.output()
    wait_for("finished  step 200/200")
    report = json.loads(outlast("audit", store, "--json", cwd=tmp_path, OUTLAST_CACHE=cache).stdout)
    assert report["finished"] and [(i["kind"], i["redone_units"]) for i in report["incidents"]] == [("leave", 0)]
    assert report["incidents"][0]["stopped_by"] == "preemption" and report["incidents"][0]["gap_s"] > 0
