"""The path of a gradient from the backward pass to `p.grad`.

Callers use only `Accumulator`, so read `interface.py` first. Both modes count each microbatch (`microbatch_stats.py`,
`side_values.py`). `reduction.py` all-reduces those counters (`counter_exchange.py`) and then the gradient
(`chunk_pipeline.py`), through an `Exchange` (`exchange.py`). `watcher.py` and `overlap.py` let that begin during the
last backward pass. A mesh completes the gradient among its ranks (`mesh_gradients.py`). Finally, `hand_out` sets each
`p.grad` to the mean.

Float accumulation fixes the order of the additions (`shares.py`):

1. Autograd adds a share's microbatches in `p.grad` (`share_accumulator.py`, `running_share.py`, `factors.py`), and
   `share_watcher.py` notices a program for which that is wrong.
2. `join` adds the ranks' shares to a term (`terms.py`).
3. `settle` adds the terms of all groups in their order (`term_reduction.py`, `term_exchange.py`). If several groups
   have computed one share, it first adds their pieces (`pieces.py`), most of which have travelled during the
   computation (`early_pieces.py`).

Exact accumulation adds integers, in any order:

1. Hooks take each gradient as it appears (`gradient_hooks.py`), and `folding.py` adds it to the sums at once, if that
   is safe. `add` adds the remaining ones (`accumulator.py`) to one flat buffer (`sum_buffer.py`).
2. `join` combines the ranks of a group, including their sums if each has computed other microbatches
   (`rank_accumulator.py`, `replicated_model_accumulator.py`, `sharded_model_accumulator.py`).
3. `settle` all-reduces the sums (`sum_reduction.py`). `chunk_plan.py` decides which chunks to send, and
   `chunk_exchange.py` sends them. If the sums don't fit their range, `engine/rescaling.py` returns to 1.

`numerics/` has the arithmetic, the encodings and the hashes.
"""
