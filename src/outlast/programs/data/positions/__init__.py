"""The positions of a script's own `DataLoader`s, which are observed without changing a batch or a random number.

The caller owns the script's loops, and uses `LoaderPositions` (`loader_positions.py`) like this:

1. The script runs inside `installed()`, from its first line.
2. Each training loop takes its items from `iterate(depth, iterable)`. A `while` loop passes `itertools.repeat(None)`.
3. At the end of a step, before the innermost loop's next item, `state_dict()` returns the positions. It takes a few
   milliseconds. `lost_values()` then names what it can't hold.
4. A restarted process calls `load_state_dict()` before the outermost loop's first item. It then takes from each
   `iterate()` as many items as the earlier process had taken, and discards all but the current one of an outer loop.
   This is the *replay*. It advances wrappers such as `enumerate`, `zip`, tqdm and Accelerate's loader in their own way.
   The loaders answer with a *stand-in*, which is one batch over and over. Only the last few batches are real, and are
   read with the RNG states that they first had, because a wrapper may have read ahead.
5. At the stored item of the innermost loop, it calls `finish_replay()`, with the script's frames on the stack. That
   moves the iterators that are kept elsewhere, such as one to which the loop's body applies `next`.

The replay's batches are compared with the checkpoint's hashes, in `rereadings`. If they or the next ones differ,
another process can call `take_slow_way()` after `load_state_dict()`. Its replay has no stand-ins, and reads all batches
since the beginning of training. That restores whatever state a dataset, a worker or a wrapper has built up.

The caller restores the program's other values before the innermost loop's replay, since a sampler may depend on them.
It restores them again after `finish_replay()`, along with the global RNGs, since a wrapper may have counted stand-ins.
It must neither save nor report an iterator for which `restores()` is true, nor call a loader's own `state_dict()`.

A *pass* is one iteration over a loader (`loader_pass.py`). `observed_iterator.py` records and repeats it, with the help
of `fetching.py` in the workers. `readers.py` covers the loops and generators through which the script reads it.

`iterator_positions.py` covers the script's other iterators, its files and its queues, and `new_loaders.py` those
of the loaders that training creates.
"""
