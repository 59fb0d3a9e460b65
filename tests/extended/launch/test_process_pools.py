"""A launched script can terminate its own child processes, as `multiprocessing.Pool` does."""

from forked import outlast

SCRIPT = """
import multiprocessing, time, torch, outlast
multiprocessing.set_start_method("fork", force=True)

def terminate_children():
    for waits in [False] * 5 + [True]:
        started = multiprocessing.Event()
        (child := multiprocessing.Process(target=lambda: (started.set(), time.sleep(600)))).start()
        assert not waits or started.wait(60)
        child.terminate()
        child.join(30)
        assert child.exitcode is not None

terminate_children()
model = torch.nn.Linear(2, 1)
with outlast.run("run", model, steps=1) as run:
    for step in run:
        for _ in step:
            model(torch.ones(2)).sum().backward()
        terminate_children()
terminate_children()
"""


def test_children_end_on_terminate_before_during_and_after_the_run(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    done = outlast("launch", "train.py", "--groups=1", cwd=tmp_path)
    assert done.returncode == 0 and " 0 restarts" in done.stdout, done.stdout + done.stderr
