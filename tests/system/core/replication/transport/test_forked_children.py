"""A DataLoader worker that is forked after a peer's failure doesn't hang on the aborted process group."""

import os

from forked import Forked

PROGRAM = """
import gc, os, signal
import torch.distributed as dist
from listeners import TIMEOUTS, open_network
from outlast.core.replication.transport.cross_group import CrossGroupTransport

CrossGroupTransport(open_network(), TIMEOUTS)
gc.disable()
garbage = [dist.ProcessGroupGloo(dist.HashStore(), 0, 1)]
garbage.append(garbage)
del garbage
if not (child := os.fork()):
    signal.alarm(30)
    gc.collect()
    os._exit(0)
os._exit(abs(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])))
"""


def test_a_child_can_collect_garbage_that_includes_a_process_group(tmp_path):
    (script := tmp_path / "program.py").write_text(PROGRAM)
    env = os.environ | {"GLOO_SOCKET_IFNAME": "lo"}
    assert Forked([str(script)], tmp_path / "out.txt", None, env, tmp_path).wait(60.0) == 0
