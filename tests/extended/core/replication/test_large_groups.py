"""Control traffic doesn't grow with ranks times tensors, and a thousand ranks find enough open files."""

import json
import os
import re
import resource
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from forked import EXACT, Forked, outlast
from paths import PROGRAMS_DIR
from runs import eventually, settings, user_env

from outlast.core.replication.lighthouse import messages
from outlast.core.replication.lighthouse.client import LighthouseClient
from outlast.errors import EXIT_OK, EXIT_REFUSED, UserError
from outlast.utils.host.sockets import listen, serve_store
from outlast.utils.processes.rank_env import STORE

RANKS = 1000
Limited = Callable[..., Forked]


@pytest.fixture
def limited(tmp_path: Path) -> Iterator[Limited]:
    """Yield a function that starts a program with limits on open files. Its output goes to the file `out`."""
    with ExitStack() as stack:

        def start(soft: int, hard: int, program: str, **env: str) -> Forked:
            limit = f"import resource; resource.setrlimit(resource.RLIMIT_NOFILE, ({soft}, {hard}))\n"
            (tmp_path / "limited.py").write_text(limit + program)
            process = Forked(["-m", "limited"], tmp_path / "out", None, user_env() | env, tmp_path)
            stack.callback(process.kill)
            return process

        yield start


def launch(directory: Path, script: Path, *args: str) -> tuple[int, str]:
    """Run a script under `outlast launch`, and return the exit code and the output."""
    done = outlast("launch", script, "--run-dir=run", *EXACT, "--fault_tolerance.detection=5", *args, cwd=directory)
    return done.returncode, done.stdout + done.stderr


def test_messages_of_a_thousand_ranks_are_small(tmp_path: Path) -> None:
    code, output = launch(tmp_path, PROGRAMS_DIR / "large_group.py", "--groups=1", "--", str(tmp_path / "sizes"))
    assert code == EXIT_OK, output
    largest = json.loads((tmp_path / "sizes").read_text())
    assert largest["request"] < 100 * RANKS and largest["collective"] < 300 * RANKS, largest


SCRIPT = """
import os, sys, torch, torch.distributed.fsdp, outlast
from outlast.core.replication.protocol.state_machine import StepStateMachine

if "oversized" in sys.argv:
    request = StepStateMachine.request
    StepStateMachine.request = lambda self: (r := request(self), r.data.update(padding="x" * 5_000_000))[0]
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(20)))
torch.distributed.fsdp.fully_shard(model)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with outlast.run("run", model, optimizer, steps=9, microbatches=4) as run:
    for step in run:
        for microbatch in step:
            microbatch.backward(model(torch.ones(1, 4)).sum(), 1)
        optimizer.step()
        optimizer.zero_grad()
        if run.step == 3 and os.environ["RANK"] == "1" and not run.is_leader_group and not os.path.exists("flipped"):
            open("flipped", "w").close()
            model[13].bias.detach().to_local().add_(1)
"""


def test_a_divergence_in_one_ranks_shard_names_the_tensor(tmp_path: Path) -> None:
    (script := tmp_path / "train.py").write_text(SCRIPT)
    code, output = launch(tmp_path, script, "--groups=2", "--ranks-per-group=2", "--fault_tolerance.min_replica_size=2")
    assert code == EXIT_OK and "(model.13.bias differs)" in output, output


def test_an_oversized_request_ends_the_launch(tmp_path: Path) -> None:
    (script := tmp_path / "train.py").write_text(SCRIPT)
    code, output = launch(tmp_path, script, "--groups=1", "--ranks-per-group=2", "--", "oversized")
    assert code == EXIT_REFUSED and "bytes, expected at most 4194304; use fewer" in output, output
    assert "Traceback" not in output


HOST = """
import time
from outlast.utils.host.sockets import listen, serve_store

store = serve_store(listen("127.0.0.1"))
print(store.port, flush=True)
time.sleep(60)
"""


def test_a_thousand_ranks_of_two_groups_connect_to_a_store(limited: Limited, tmp_path: Path) -> None:
    if (hard := resource.getrlimit(resource.RLIMIT_NOFILE)[1]) < 3 * RANKS:
        pytest.skip("the hard limit on open files is too low")
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with ExitStack() as stack:
        host = limited(1024, hard, HOST)
        port = int(eventually((tmp_path / "out").read_text, "the store's port"))
        for _ in range(2 * RANKS):
            stack.enter_context(socket.create_connection(("127.0.0.1", port), 10))
        eventually(lambda: len(os.listdir(f"/proc/{host.pid}/fd")) > 2 * RANKS, "a connection per rank", 10)


def test_a_low_hard_limit_on_open_files_is_an_error(limited: Limited, tmp_path: Path) -> None:
    args = ["train", *settings(job__run_dir="run", training__global_batch_size=RANKS)]
    program = f"from outlast.cli import main\nraise SystemExit(main({args}))"
    store = serve_store(listen("127.0.0.1"))
    env = {"RANK": "0", "WORLD_SIZE": str(RANKS), STORE: f"127.0.0.1:{store.port}"}
    assert limited(1024, 1024, program, **env).wait(20) == EXIT_REFUSED
    assert "open files is 1024: expected at least 4100 for 1000 ranks" in (tmp_path / "out").read_text()


def lighthouse(limited: Limited, out: Path, setup: str = "") -> int:
    """Start a lighthouse that may open 256 files, and return its port."""
    args = ["lighthouse", "--bind=127.0.0.1:0", "--http=127.0.0.1:0", "--state=state.db"]
    limited(256, 256, f"from outlast.cli import main\n{setup}\nmain({args})")
    return int(eventually(lambda: re.search(r"listens on \S+:(\d+)", out.read_text()), "the lighthouse's port")[1])


def test_a_lighthouse_reports_that_it_is_out_of_open_files(limited: Limited, tmp_path: Path) -> None:
    port = lighthouse(limited, out := tmp_path / "out")
    with ExitStack() as stack:
        for _ in range(200):
            stack.enter_context(socket.create_connection(("127.0.0.1", port), 10))
        eventually(lambda: "raise the hard limit on open files" in out.read_text(), "the notice", 10)


def test_requests_that_can_never_be_pending_together_are_an_error(limited: Limited, tmp_path: Path) -> None:
    setup = "from outlast.core.replication.lighthouse import server; server.MAX_WAITING = 100_000"
    with closing(LighthouseClient(f"http://127.0.0.1:{lighthouse(limited, tmp_path / 'out', setup)}")) as client:
        with pytest.raises(UserError, match="bytes, expected at most 100000; use fewer groups"):
            client.quorum(messages.QuorumMember(replica_id="g0:a", data="x" * 100_000), 10)


GATHERS = """
from outlast.core.parallel import Ranks
from outlast.utils.processes.rank_env import RankEnv

ranks, long, other = Ranks(RankEnv.from_env()), ["é" * 99], {"#": "x" * 999}
around_limit = ["x" * n for n in (253, 254, 255)]
for values in ([None, "#1#2", 1.5], [long] * 3, [long, other, long], [0, other, long], around_limit):
    assert ranks.all(values[ranks.rank]) == values
ranks.close()
"""


def test_ranks_gather_short_long_and_equal_values(tmp_path: Path) -> None:
    (script := tmp_path / "gathers.py").write_text(GATHERS)
    env = user_env() | {"GLOO_SOCKET_IFNAME": "lo"}
    torchrun = Forked(["-m", "outlast.torchrun", "--nproc-per-node=3", str(script)], tmp_path / "out", None, env)
    assert torchrun.wait(120) == EXIT_OK, (tmp_path / "out").read_text()
