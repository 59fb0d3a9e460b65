"""The dashboard process of a launch. It starts on the first connection and exits with the launcher.

Usage: python -m outlast.tools.dashboard.process PARENT_PID LISTENING_SOCKET RUN

The launcher closes its standard input after the `end` event, so that open pages get to see how the launch has ended.
"""

import os
import socket
import sys
import threading
from pathlib import Path

from outlast.core.store.client.driver_isolation import allowing_drivers
from outlast.launch.helpers.dashboard import LAST_UPDATE_S, TOKEN_ENV
from outlast.utils.processes.parent_death import die_with_parent


def main(args: list[str]) -> None:
    """Serve the dashboard until the launcher exits."""
    die_with_parent(int(args[0]))
    os.nice(10)  # training has priority
    from outlast.tools.dashboard.server import DashboardApp, serve

    with socket.socket(fileno=int(args[1])) as listener, allowing_drivers():
        app = DashboardApp(Path(args[2]), os.environ.pop(TOKEN_ENV, ""))
        threading.Thread(target=serve(app, listener).serve_forever, name="page", daemon=True).start()
        sys.stdin.read()
        app.end(LAST_UPDATE_S)


if __name__ == "__main__":
    main(sys.argv[1:])
