"""Process setup and error handling shared by all command-line entry points."""

import io
import os
import sys
from collections.abc import Callable

from outlast.errors import EXIT_STOPPED, UserError, report_exit
from outlast.utils.host.home_dir import ensure_writable_home


def run_command(command: Callable[[list[str]], int], args: list[str]) -> int:
    """Run a command and return its exit code, reporting a `UserError` as one line instead of a traceback.

    Call this before torch is imported, because it sets environment variables that torch reads on import.
    """
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")  # the terminal's encoding may lack characters in texts and file names
    # OpenMP threads spin-wait for milliseconds by default, which makes a small model several times slower on shared
    # cores. This count still spans the gaps between operations.
    os.environ.setdefault("GOMP_SPINCOUNT", "10000")
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")  # torch logs a stack trace for every dropped connection
    ensure_writable_home()
    try:
        return command(args)
    except UserError as e:
        report_exit(str(e), e.exit_code)
        return e.exit_code
    except KeyboardInterrupt:
        print("outlast: interrupted", file=sys.stderr)
        return EXIT_STOPPED
    except BrokenPipeError:  # `outlast audit RUN | head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        return 0
