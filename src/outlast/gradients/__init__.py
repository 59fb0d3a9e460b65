"""The path of a gradient from the backward pass to `p.grad`.

Callers use only `Accumulator`, so read `interface.py` first. The other modules follow in the order of a step:

1. **Backward.** Hooks take each gradient as it appears (`gradient_hooks.py`), and `folding.py` adds it to the sums at
   once, if that is safe. A mesh first completes the gradient among its ranks (`mesh_gradients.py`).
2. **`add`** adds the remaining gradients (`accumulator.py`) to one flat buffer (`sum_buffer.py`), and counts the
   microbatch (`microbatch_stats.py`, `side_values.py`).
3. **`join`** combines the ranks of a group, including their sums if each has computed other microbatches
   (`rank_accumulator.py`).
4. **`settle`** all-reduces the counters and then the sums between groups (`reduction.py`), through an `Exchange`
   (`exchange.py`). `chunk_plan.py` decides which chunks to send, `chunk_exchange.py` sends them, and `overlap.py` lets
   that begin during the last backward pass. If the sums don't fit their range, `engine/rescaling.py` returns to 1.
5. **`hand_out`** sets each `p.grad` to the mean (`interface.py`).

`numerics/` has the arithmetic, the encodings and the hashes.
"""
