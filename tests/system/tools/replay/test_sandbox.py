"""The kernel denies a sandboxed process's writes and connections, also without privileges."""

import socket
import subprocess
import sys
import tempfile
from pathlib import Path

PROGRAM = """
import multiprocessing.synchronize, encodings.idna, os, socket, sys
from outlast.tools.replay import sandbox
if os.getuid() == 0:
    os.chown(".", 65534, 65534), os.setgid(65534), os.setuid(65534)
    sandbox._libc("prctl", 4, 1)  # PR_SET_DUMPABLE, as after an exec
os.system("mkdir own; echo final > model")
assert sandbox.isolate_network() and sandbox.restrict_writes(["own"])
for command in "echo x > model", "rm model", "mv model own", "ln model own", "mkdir new", "touch new":
    assert os.system(command), command
assert not os.system("cp model own; mkdir own/a; ln own/model own/a && echo x > /dev/null")
multiprocessing.get_context("fork").Lock()  # the default in a replay
assert socket.socket().connect_ex(("127.0.0.1", int(sys.argv[1])))
with socket.create_server(("127.0.0.1", 0)) as peer:
    socket.create_connection(peer.getsockname())
"""


def test_only_its_own_directory_devices_and_peers_are_in_reach():
    with tempfile.TemporaryDirectory() as directory, socket.create_server(("127.0.0.1", 0)) as server:
        words = [sys.executable, "-c", PROGRAM, str(server.getsockname()[1])]
        subprocess.run(words, cwd=directory, check=True, timeout=60)
        assert Path(directory, "model").read_text() == "final\n"
