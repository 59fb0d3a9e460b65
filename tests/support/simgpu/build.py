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
from typing import Any

SOURCES = Path(__file__).resolve().with_name("csrc")
CACHE = SOURCES.parents[3] / ".venv/simgpu"
FLAGS = ("-std=c++20", "-O1", "-w", "-shared", "-fPIC", "-fvisibility-inlines-hidden")
"""Most of the compiler's time goes into torch's headers, so -O0 would save little, and it halves the tests' speed."""
TIMEOUT_S = 500.0


def unavailable_reason() -> str:
    """Return why the simulator can't run in this environment, or "" if it can."""
    version = _torch_version()
    if version.get("hip") or version.get("xpu"):
        return f"the simulated GPU needs a CPU or CUDA build of torch, but found {version['__version__']}"
    if not _output_dir().exists() and not shutil.which(_compiler()):
        return f"the simulated GPU needs a C++20 compiler, but {_compiler()} was not found; install g++ or set CXX"
    return ""


def is_cuda_build() -> bool:
    """Return whether the installed torch has a CUDA backend of its own."""
    return bool(_torch_version().get("cuda"))


def ensure_libraries() -> Path:
    """Return the directory of the shared libraries. Compile them unless this or a concurrent process already has.

    Raises:
        RuntimeError: The simulator is unavailable or doesn't compile.
    """
    path = _output_dir()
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


def _torch_version() -> dict[str, Any]:
    return runpy.run_path(str(_torch_dir() / "version.py"))


def _compiler() -> str:
    return os.environ.get("CXX", "c++")


def _output_dir() -> Path:
    """Return a directory whose name covers all inputs. The libraries contain torch's path, so that is one too."""
    inputs = [Path(__file__), *sorted(SOURCES.iterdir()), _torch_dir() / "version.py"]
    contents = [path.read_bytes() for path in inputs]
    key = hashlib.sha256(b"\0".join([*contents, bytes(_torch_dir().resolve())])).hexdigest()[:16]
    return CACHE / key


def _compile(path: Path) -> None:
    with tempfile.TemporaryDirectory(dir=CACHE) as name:
        directory = Path(name, path.name)
        directory.mkdir()
        overloads = "".join(f'"aten::{overload}",\n' for overload in _same_device_overloads())
        (directory / "same_device_overloads.inc").write_text(overloads)
        _compile_library("simgpu", directory, "-ltorch_cpu", "-lc10", "-Wl,-soname,libcuda.so.1")
        if is_cuda_build():
            _compile_library("cuda_build", directory, "-Wl,--no-as-needed", "-ltorch_cuda")
        directory.rename(path)


def _compile_library(name: str, directory: Path, *link_flags: str) -> None:
    """Compile csrc/NAME.cpp into NAME.so in `directory`."""
    torch_dir = _torch_dir().resolve()
    command = [_compiler(), *FLAGS, f"-I{directory}", f"-I{torch_dir}/include", SOURCES / f"{name}.cpp"]
    command += [f"-L{torch_dir}/lib", f"-Wl,-rpath,{torch_dir}/lib", *link_flags, "-o", directory / f"{name}.so"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
    if result.returncode:
        raise RuntimeError(f"the simulated GPU doesn't compile against {torch_dir}:\n{result.stderr}")


def _same_device_overloads() -> list[str]:
    """Return the overloads whose generated CUDA wrapper requires all tensors to be on one device."""
    declarations = (_torch_dir().parent / "torchgen/packaged/ATen/native/native_functions.yaml").read_text()
    has_cuda_kernel = re.compile(r"^    .*CUDA.*:|structured_delegate", re.MULTILINE)
    return [
        declaration.partition("(")[0]
        for declaration in declarations.split("\n- func: ")[1:]
        if has_cuda_kernel.search(declaration) and "device_check: NoCheck" not in declaration
    ]
