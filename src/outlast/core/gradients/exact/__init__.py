"""Exact accumulation, which adds integers in any order. Start reading at `accumulator.py`.

1. Hooks take each gradient as it appears (`core/gradients/gradient_hooks.py`), and `folding.py` adds it to the sums at
   once, if that is safe. `add` adds the remaining ones (`accumulator.py`) to one flat buffer (`sum_buffer.py`).
2. `join` combines the ranks of a group, including their sums if each has computed other microbatches
   (`rank_accumulator.py`, `replicated_model_accumulator.py`, `sharded_model_accumulator.py`).
3. `settle` all-reduces the sums (`sum_reduction.py`). `chunk_plan.py` decides which chunks to send, and
   `chunk_exchange.py` sends them. If the sums don't fit their range, `core/engine/rescaling.py` returns to 1.
"""
