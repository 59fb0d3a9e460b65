"""The three terminals of torchtitan's torchft recipe: `python torchft_terminals.py JSON`.

JSON has the keyword arguments of `main`. Group N's output goes to `groupN.txt`. A group that was killed is started
again, as a user would do, and the exit code is that of the first group that fails otherwise.
"""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

from outlast.launch.helpers.lighthouse import free_port

LIGHTHOUSES = {
    "outlast": [sys.executable, "-m", "outlast.cli", "lighthouse", "--http=none", "--state=none"],
    "torchft": [str(Path(sys.executable).with_name("torchft_lighthouse"))],
}
TIMEOUT_S = 360.0


def main(lighthouse: str, module: str, ranks: int, groups: list[tuple[list[str], dict[str, str]]]) -> int:
    """Run a lighthouse, and `module` under torchrun with each group's arguments and environment variables."""
    address = f"127.0.0.1:{free_port()}"
    # With the recipe's minimum of one replica, a tiny run would be over before a group has started or returned.
    flags = ["--min_replicas", str(len(groups)), "--quorum_tick_ms", "100", "--join_timeout_ms", "10000"]
    with Path("lighthouse.txt").open("a") as log:
        server = subprocess.Popen([*LIGHTHOUSES[lighthouse], *flags, "--bind", address], stdout=log, stderr=log)
    torchrun = [sys.executable, "-m", "torch.distributed.run", f"--nproc_per_node={ranks}", "--rdzv_backend", "c10d"]
    torchrun += ["--rdzv_endpoint=localhost:0", "--local-ranks-filter", "0", "--role", "rank", "--tee", "3"]
    torchrun += ["--local-addr=127.0.0.1"]

    def start(number: int) -> subprocess.Popen[bytes]:
        args, env = groups[number]
        env = os.environ | {"TORCHFT_LIGHTHOUSE": f"http://{address}"} | env
        with Path(f"group{number}.txt").open("a") as log:
            return subprocess.Popen([*torchrun, "-m", module, *args], env=env, stdout=log, stderr=log)

    running, deadline = {number: start(number) for number in range(len(groups))}, time.monotonic() + TIMEOUT_S
    try:
        while running and time.monotonic() < deadline:
            for number in [number for number, process in running.items() if process.poll() is not None]:
                code = running.pop(number).returncode
                if code and groups[number][1].pop("KILL_AT", None) and Path("killed").exists():
                    running[number] = start(number)
                elif code:
                    return code
            time.sleep(0.05)
        return len(running)
    finally:
        for process in (*running.values(), server):
            process.kill() if process is server else process.terminate()
            process.wait(60)


if __name__ == "__main__":
    sys.exit(main(**json.loads(sys.argv[1])))
