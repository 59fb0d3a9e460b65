"""Compiles the simulator against the installed torch, once. Imports no torch."""

import fcntl
import hashlib
import importlib.util
import os
import re
import runpy
import shutil
import subprocess
import tempfile
from pathlib import Path

SOURCES = Path(__file__).resolve().with_name("csrc")
CACHE = SOURCES.parents[3] / ".venv/simgpu"
FLAGS = ("-std=c++20", "-O1", "-w", "-shared", "-fPIC", "-fvisibility-inlines-hidden", "-Wl,-soname,libcuda.so.1")
"""Most of the compiler's time goes into torch's headers, so -O0 would save little, and it halves the tests' speed."""
TIMEOUT_S = 500.0


def unavailable_reason() -> str:
    """Return why the simulator can't run in this environment, or "" if it can."""
    version = runpy.run_path(str(_torch_dir() / "version.py"))
    if any(version.get(platform) for platform in ("cuda", "hip", "xpu")):
        return f"the simulated GPU needs the CPU build of torch, but {version['__version__']} is built for GPUs"
    if not _library_path().exists() and not shutil.which(_compiler()):
        return f"the simulated GPU needs a C++20 compiler, but {_compiler()} was not found; install g++ or set CXX"
    return ""


def ensure_library() -> Path:
    """Return the path of the shared library. Compile it unless this or a concurrent process already has.

    Raises:
        RuntimeError: The simulator is unavailable or doesn't compile.
    """
    path = _library_path()
    if not path.exists():
        if reason := unavailable_reason():
            raise RuntimeError(reason)
        CACHE.mkdir(parents=True, exist_ok=True)
        with path.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # the holder's time is limited
            if not path.exists():
                _compile(path)
    return path


def _torch_dir() -> Path:
    spec = importlib.util.find_spec("torch")
    assert spec and spec.origin
    return Path(spec.origin).parent


def _compiler() -> str:
    return os.environ.get("CXX", "c++")


def _library_path() -> Path:
    inputs = [Path(__file__), *sorted(SOURCES.iterdir()), _torch_dir() / "version.py"]
    key = hashlib.sha256(b"\0".join(path.read_bytes() for path in inputs)).hexdigest()[:16]
    return CACHE / f"{key}.so"


def _compile(path: Path) -> None:
    torch_dir = _torch_dir()
    with tempfile.TemporaryDirectory(dir=CACHE) as name:
        directory = Path(name)
        overloads = "".join(f'"aten::{overload}",\n' for overload in _same_device_overloads())
        (directory / "same_device_overloads.inc").write_text(overloads)
        command = [_compiler(), *FLAGS, f"-I{directory}", f"-I{torch_dir}/include"]
        command += [SOURCES / "simgpu.cpp", f"-L{torch_dir}/lib", "-ltorch_cpu", "-lc10", "-o", directory / path.name]
        result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
        if result.returncode:
            raise RuntimeError(f"the simulated GPU doesn't compile against {torch_dir}:\n{result.stderr}")
        (directory / path.name).rename(path)


def _same_device_overloads() -> list[str]:
    """Return the overloads whose generated CUDA wrapper requires all tensors to be on one device."""
    declarations = (_torch_dir().parent / "torchgen/packaged/ATen/native/native_functions.yaml").read_text()
    has_cuda_kernel = re.compile(r"^    .*CUDA.*:|structured_delegate", re.MULTILINE)
    return [
        declaration.partition("(")[0]
        for declaration in declarations.split("\n- func: ")[1:]
        if has_cuda_kernel.search(declaration) and "device_check: NoCheck" not in declaration
    ]
