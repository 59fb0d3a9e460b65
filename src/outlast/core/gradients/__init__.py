"""The path of a gradient from the backward pass to `p.grad`.

Callers use only `Accumulator`, so read `interface.py` first. It has two modes: `float/` fixes the order of the
additions, and `exact/` adds integers in any order. Both all-reduce through `exchange/`, which may begin during the last
backward pass (`watcher.py`). A mesh completes the gradient among its ranks (`mesh_gradients.py`). Finally, `hand_out`
sets each `p.grad` to the mean.

`numerics/` has the arithmetic, the encodings and the hashes.
"""
