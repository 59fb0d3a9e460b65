"""Operating system checks, made before importing code that would crash elsewhere. Imports no torch."""

import platform

from outlast.errors import UserError


def require_linux(feature: str) -> None:
    """Raise `UserError` unless the system is Linux. `feature` names what needs Linux, for the message."""
    if platform.system() != "Linux":
        raise _unsupported(feature, "Linux")


def require_posix(feature: str) -> None:
    """Raise `UserError` on Windows, which lacks POSIX signals and file locks. `feature` names what needs them."""
    if is_windows():
        raise _unsupported(feature, "Linux or macOS")


def is_windows() -> bool:
    """Return whether this is Windows. WSL counts as Linux."""
    return platform.system() == "Windows"


def _unsupported(feature: str, expected: str) -> UserError:
    found = platform.system().replace("Darwin", "macOS") or "an unknown system"
    remedy = "WSL 2" if is_windows() else "a Linux container or virtual machine"
    return UserError(f"{feature} needs {expected}, but this is {found}. Run it in {remedy}.")
