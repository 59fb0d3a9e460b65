"""The report of `scripts/gpu`. Users paste it into public issues, so it names no user, host, path or secret."""

import getpass
import os
import platform
import re
import socket
from collections.abc import Iterable, Mapping
from contextlib import suppress
from importlib import metadata
from pathlib import Path

import torch

import outlast
from bench.gpu.harness import Harness
from outlast.core.gradients.numerics.host_description import describe_gpu, describe_processor

LIBRARIES = ("triton", "bitsandbytes", "flash_attn", "liger_kernel", "transformers", "peft", "trl")
MEASURING_PARTS = ("memory", "overhead", "lengths", "speed", "exchange")
"""The parts whose details the report has even if they pass."""
_SECRET_NAME = re.compile("TOKEN|KEY|SECRET|PASS|CREDENTIAL|AUTH", re.IGNORECASE)
_PRIVATE = re.compile(
    r"""\w+://\S+                                  # a URL
    | (?<![\w.])[~.]*/[^\s'",;]+                   # a path
    | \b\d{1,3}(\.\d{1,3}){3}\b                    # an IPv4 address
    | (?<![\w:])[\da-f]{0,4}(:[\da-f]{0,4}){2,7}(?![\w:])  # an IPv6 address
    | \b[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}\b   # a GPU's UUID
    | \b[\da-f]{32,}\b                             # a job's token
    """,
    re.VERBOSE,
)


def redact(text: str, names: Iterable[str], environment: Mapping[str, str]) -> str:
    """Remove addresses, paths, these names and the values of secret variables from a check's details."""
    secrets = [value for name, value in environment.items() if _SECRET_NAME.search(name) and len(value) > 5]
    for secret in sorted(secrets, key=len, reverse=True):
        text = text.replace(secret, "…")
    text = _PRIVATE.sub("…", text)
    for name in sorted(filter(None, names), key=len, reverse=True):
        text = re.sub(rf"(?<!\w){re.escape(name)}(?!\w)", "…", text)
    return text


def describe_host(has_gpu: bool) -> list[str]:
    """Return the lines about versions and hardware."""
    versions = [f"outlast {outlast.__version__}", f"Python {platform.python_version()}"]
    versions.append(f"torch {torch.__version__}")  # unlike the package's metadata, this names the build
    versions += [f"{name} {each.version}" for name in LIBRARIES for each in [*metadata.distributions(name=name)][:1]]
    cpu = describe_processor(torch.device("cpu")).rpartition(" with ")[0]
    lines = [", ".join(versions), f"CPU: {cpu}, {os.cpu_count()} cores, {platform.machine()}"]
    if not has_gpu:
        return [*lines, "GPU: none"]
    driver = None
    with suppress(OSError):
        driver = re.search(r"\d{3}\.[\d.]+", Path("/proc/driver/nvidia/version").read_text())
    gpu, gigabytes = describe_gpu(torch.device("cuda"))["GPU"], torch.cuda.mem_get_info()[1] / 1e9
    software = f"driver {driver[0] if driver else 'unknown'}, CUDA {torch.version.cuda}"
    return [*lines, f"GPU: {gpu}, {gigabytes:.0f} GB, {software}"]


def format_report(h: Harness) -> str:
    """Return the report of all parts that have run."""
    passed = [part for part, checks in h.checks_by_part.items() if checks and all(check.holds for check in checks)]
    lines = [f"passed: {', '.join(passed) or 'none'}", *(f"skipped {part}: {why}" for part, why in h.skipped.items())]
    for part, checks in h.checks_by_part.items():
        for check in checks:
            if not check.holds or part in MEASURING_PARTS:
                lines.append(f"{part if check.holds else f'FAILED {part}'}: {check.claim}: {check.found}")
    names = [socket.gethostname(), socket.gethostname().partition(".")[0]]
    with suppress(KeyError, OSError):  # a container's user may have no name
        names.append(getpass.getuser())
    results = redact("\n".join(lines).replace(str(h.out), "OUT"), names, os.environ)
    return "\n".join([*describe_host(bool(h.gpu)), results])
