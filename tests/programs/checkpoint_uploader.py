"""Upload fake checkpoints until killed: `python -m checkpoint_uploader RUN_DIR STORE`.

Prints `uploading STEP` before each upload, and `uploaded STEP SECONDS` after it.
"""

import itertools
import sys
import time
from pathlib import Path

from remote_stores import make_store_sync, store_config, upload_all, write_checkpoint


def main() -> None:
    """Continue after the store's newest checkpoint, and keep only the latest one."""
    run_dir = Path(sys.argv[1])
    sync = make_store_sync(store_config(run_dir, sys.argv[2], keep_latest_k=1))
    for step in itertools.count(max(sync.store.valid_steps(), default=0) + 1):
        write_checkpoint(run_dir, step)
        print(f"uploading {step}", flush=True)
        started_at = time.monotonic()
        upload_all(sync)
        print(f"uploaded {step} {time.monotonic() - started_at:.3f}", flush=True)


if __name__ == "__main__":
    main()
