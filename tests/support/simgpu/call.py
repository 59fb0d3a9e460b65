"""`python -m simgpu.call REQUEST REPLY`: call a function for `Runner.call`, in a fork of the server."""

import json
import pickle
import sys
from pathlib import Path


def main(request: Path, reply: Path) -> None:
    """Call the function that `request` names, and write the `Result` fields for its outcome to `reply`."""
    module, name, args = pickle.loads(request.read_bytes())  # noqa: S301 (the test wrote it)
    del sys.argv[1:]  # outlast compares a script's arguments when it resumes
    try:
        reply.write_text(json.dumps({"returned": json.dumps(getattr(sys.modules[module], name)(*args))}))
    except Exception as error:
        reply.write_text(json.dumps({"error": f"{type(error).__name__}: {error}"}))
        raise


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
