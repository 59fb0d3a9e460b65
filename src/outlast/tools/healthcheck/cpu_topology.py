"""Groups CPU cores by kind. Cores of the same kind compute identical results. Does not import torch."""

from collections.abc import Iterable
from pathlib import Path

_KIND_FIELDS = (
    "vendor_id",
    "cpu family",
    "model",
    "model name",
    "stepping",
    "flags",
    "CPU implementer",
    "CPU part",
    "Features",
)
"""The fields of /proc/cpuinfo that identify a kind of core, as opposed to an individual core."""


def core_kinds(cores: Iterable[int], root: Path = Path("/")) -> dict[int, str]:
    """Return each CPU core's model, instruction set and cache sizes, by which libraries select their kernels.

    A processor with performance and efficiency cores yields two different descriptions.

    Args:
        cores: The operating system's core numbers.
        root: The directory that contains `proc` and `sys`.
    """
    cpuinfo = dict[str, list[str]]()
    for block in (root / "proc/cpuinfo").read_text().split("\n\n"):
        fields = {
            name.strip(): value.strip() for name, _, value in (line.partition(":") for line in block.splitlines())
        }
        cpuinfo[fields.get("processor", "")] = [fields[name] for name in _KIND_FIELDS if name in fields]
    return {core: "\n".join([*cpuinfo.get(str(core), []), *_caches(root, core)]) for core in cores}


def _caches(root: Path, core: int) -> list[str]:
    caches = sorted((root / f"sys/devices/system/cpu/cpu{core}/cache").glob("index*"))
    cache_files = [[cache / name for name in ("level", "type", "size")] for cache in caches]
    return [" ".join(file.read_text().strip() for file in files if file.exists()) for files in cache_files]
