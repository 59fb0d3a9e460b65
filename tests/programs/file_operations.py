"""The ways in which a script writes its own files, for `saving_trainers.py`. Their contents depend only on the call."""

import ctypes
import os
import resource
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

import torch

SECRET = b"NotARealKey"


def perform(step: int, verb: str, name: str, num_bytes: int, is_disk_full: bool) -> None:
    path = Path(name)
    if verb != "convert":
        path.parent.mkdir(parents=True, exist_ok=True)
    data = (f"{step:3} {verb}\n".encode() * num_bytes)[:num_bytes]
    with full_run_directory() if is_disk_full else nullcontext():
        match verb:
            case "write":
                path.write_bytes(data)
            case "save":
                torch.save(torch.full((num_bytes // 4,), float(step)), path)
            case "append":
                with path.open("a") as file:
                    print(step, num_bytes, file=file)
            case "replace":
                with tempfile.NamedTemporaryFile(dir=path.parent, delete=False) as file:
                    file.write(data)
                Path(file.name).replace(path)
            case "unpack":  # each version has the same size and modification time
                path.write_bytes(f"{step:3}".encode())
                os.utime(path, (1e9, 1e9))
            case "move":
                (staged := Path("staged/sub")).mkdir(parents=True)
                (staged / str(step)).write_bytes(data)
                shutil.rmtree(path, ignore_errors=True)
                staged.parent.rename(path)
            case "delete":
                path.unlink(missing_ok=True)
            case "link":
                path.unlink(missing_ok=True)
                path.symlink_to("nowhere")
            case "native":
                libc = ctypes.CDLL(None)
                os.write(descriptor := libc.creat(bytes(path), 0o644), data)
                os.close(descriptor)
            case "program" | "convert":
                command = 'mkdir -p "$(dirname "$0")" && cat > "$0"'
                subprocess.run(["sh", "-c", command, path], input=data, check=True)
            case "key":
                path.write_bytes(SECRET)
                path.chmod(0o600)


@contextmanager
def full_run_directory() -> Iterator[None]:
    """Context manager in which the kernel cuts off the next record of outlast's journal, and rejects all others."""
    module = sys.modules.get("outlast.launch.outputs.journal")
    if not (module and module.Journal.of_this_rank()):
        yield
        return
    journal = module.Journal.of_this_rank().file
    module._append(journal, b"\n" * 20_000)  # so that it is the only file that reaches the limit
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (journal.stat().st_size + 10, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
