"""`python job_server.py MODULE…`: import modules once, and fork a process for each job on the standard input.

It serves tests whose processes need another interpreter, or variables that libraries read when they are loaded.
"""

import json
import multiprocessing
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path


class JobServer:
    """A process that runs jobs one after the other.

    Args:
        python: The interpreter.
        env: The complete environment.
        preload: The modules to import besides `forked.PRELOAD`. Missing ones are skipped.
    """

    def __init__(self, python: str, env: Mapping[str, str], preload: Sequence[str] = ()) -> None:
        pipe = subprocess.PIPE
        self._process = subprocess.Popen([python, __file__, *preload], stdin=pipe, stdout=pipe, env=env, text=True)

    def run(self, directory: Path, words: Sequence[str | Path | int], **env: str) -> tuple[int, str]:
        """Run `python WORDS…` in a directory. Return the exit code and output."""
        out = directory / f"out{len([*directory.glob('out*.txt')])}.txt"
        assert self._process.stdin and self._process.stdout
        print(json.dumps([[*map(str, words)], str(out), env]), file=self._process.stdin, flush=True)
        return int(self._process.stdout.readline()), out.read_text()

    def close(self) -> None:
        """Stop the server."""
        self._process.communicate(timeout=60)


def main() -> None:
    """Serve jobs until the standard input ends."""
    import forked

    multiprocessing.get_context("forkserver").set_forkserver_preload([*sys.argv[1:], *forked.PRELOAD])
    for words, out, env in map(json.loads, sys.stdin):
        job = forked.Forked(words, Path(out), None, os.environ | env, Path(out).parent)
        try:
            print(job.wait(400.0), flush=True)
        except subprocess.TimeoutExpired:
            job.kill()
            print(job.wait(10.0), flush=True)


if __name__ == "__main__":
    main()
