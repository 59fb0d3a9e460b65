"""A rank's heap requests huge pages without consuming memory for that."""

import platform
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.skipif(
    platform.libc_ver()[0] != "glibc" or not Path("/sys/kernel/mm/transparent_hugepage").exists(),
    reason="needs glibc and a kernel with transparent huge pages",
)
def test_later_allocations_are_in_the_huge_page_region() -> None:
    code = (
        "from outlast.utils.host.memory import retain_freed_memory; retain_freed_memory(); block = b'x' * (40 << 20)\n"
    )
    code += "print(open('/proc/self/smaps').read())"
    maps = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.splitlines()
    used, flags = ([line.split()[1:] for line in maps if line.startswith(key)] for key in ("Rss:", "VmFlags:"))
    advised_kb = sum(int(rss[0]) for rss, vm_flags in zip(used, flags, strict=True) if "hg" in vm_flags)
    assert 40 << 10 <= advised_kb < 60 << 10
