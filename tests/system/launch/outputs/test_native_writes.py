"""What a rank's native code writes in a shared directory is stored, and what others put there isn't."""

# ruff: noqa: F811

import textwrap
from dataclasses import replace

import pytest

from outlast.launch.outputs.selection import Reason
from outlast.launch.store.outputs import OutputCopier
from outlast.utils.files.directory_watch import DirectoryWatch
from tests.system.launch.outputs.test_observed_outputs import finish, host, listed, run  # noqa: F401
from tests.unit.launch.outputs.test_outputs import Host

WRITERS = """
import ctypes, itertools
libc = ctypes.CDLL(None)
steps = itertools.count(1)

def write_natively(name, mode=0o644, is_closed=True):
    descriptor = libc.creat(name.encode(), mode)
    os.write(descriptor, bytes(300))
    if is_closed:
        os.close(descriptor)

def write_as_stranger(name, num_bytes):
    os.waitpid(os.posix_spawnp("truncate", ["truncate", "-s", str(num_bytes), name], os.environ), 0)

def end_step():
    print("a line that each step prints" * 20, flush=True)
    hooks.on_commit("g0.0", True, next(steps))
"""
WITHOUT_FANOTIFY = """
from outlast.utils.files.directory_watch import DirectoryWatch
DirectoryWatch._open_fanotify = lambda self: -1
"""


def test_the_kernel_tells_a_result_from_a_key_of_the_same_step(host: Host) -> None:
    watch = DirectoryWatch()
    watch.add(str(host.cwd))
    (host.cwd / "earlier").touch()
    if not watch.read()[f"{host.cwd}/earlier"].is_own:
        pytest.skip("this system has no fanotify")
    (host.cwd / "results").mkdir()
    (volume := host.cwd.with_name("volume")).mkdir()
    (volume / "earlier").touch()
    code = """
        start()
        os.makedirs("../volume", exist_ok=True)
        libc.mkdir(b"table", 0o755)
        for name in ("small.h5", "results/small.h5", "../volume/small.h5", "table/chunk"):
            write_natively(name)
        write_natively(".staged", 0o600)
        libc.rename(b".staged", b"weights")
        write_natively("token", 0o600)
        write_as_stranger("key", 300)
        end_step()
    """
    run(host, WRITERS + textwrap.dedent(code))
    results = {"small.h5", "results/small.h5", f"_root{volume}/small.h5", "table/chunk", "weights"}
    assert host.copy().keys() == results
    assert finish(host) == results
    assert listed(host) == {Reason.UNOBSERVED: ["key"], Reason.OWNER_ONLY: ["token"]}


@pytest.mark.parametrize("has_result", [True, False])
def test_without_the_kernels_help_a_possible_result_fails_the_launch(host: Host, has_result: bool) -> None:
    code = f"""
        start()
        write_natively("open.h5", is_closed=False)
        for _ in range(12):
            end_step()
        write_as_stranger("key", 300)
        end_step()
        if {has_result}:
            write_natively("small.h5")
        end_step()
    """
    run(host, WITHOUT_FANOTIFY + WRITERS + textwrap.dedent(code))
    assert finish(host) == {"open.h5"}
    is_stored, line = OutputCopier(host.journal, print).finish(True, True, bool)
    assert is_stored != has_result and ("--checkpoint.exclude small.h5" in line) == has_result
    excluding = replace(host.journal, excluded=(f"{host.cwd}/small.h5",))
    assert OutputCopier(excluding, print).finish(True, True, bool)[0]
