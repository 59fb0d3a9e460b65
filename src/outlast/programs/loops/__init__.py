"""Resumes a script that has a training loop of its own, and knows nothing of outlast.

One replica group runs such a script exactly as Python would. outlast touches no gradient, batch or seed, so the result
has the plain script's bits. It only adds checkpoints, in four stages:

1. **Find the loops** (`discovery.py`). At the first update, the stack shows which `for` and `while` statements are
   open. The launcher stores that *nest* with the run, and starts the script again. `probes.py` tells trials apart,
   and `header_generators.py` adds the loops of generators that run callbacks.
2. **Wrap them** (`source.py`, `instrumentation.py`). When their modules are loaded, those statements get calls to
   `runtime.py`. Files, line numbers and all other code stay as they are.
3. **Follow them** (`cursor.py`). A step ends when a loop of the nest asks for its next item after an update.
   `training.py` then commits the step on the engine, which decides whether a checkpoint is due.
   `step_reports.py` emits its events, with the estimates of `progress.py`.
4. **Resume** (`cursor.py` again). The script runs from its top. Each loop skips to its stored position, and the code
   between two loops runs again, with the values that it first had and the checkpoint's weights. Its output is muted,
   and its files are temporary. At the innermost loop, the whole state is restored, and `verification.py` compares the
   next two steps with those of the earlier process, which `stopping.py` has let it make if it was stopped.

A resume with an allowed change also gets the script's new settings (`changed_settings.py`), may begin the epoch's data
again (`changed_batches.py`), and may make a finished run longer (`extension.py`). `resume.py` decides which.

`hang_watch.py`, `finite_weights.py` and `epoch_ends.py` limit what a hang, a NaN and a typo cost.

A *pass* is one execution of a loop's body. A *training* lasts from the entry into a nest's outermost loop until the
exit from it, which may be an exception (`caught_exceptions.py`). Start reading at `runtime.py`.
"""
