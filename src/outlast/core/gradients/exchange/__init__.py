"""The all-reduce between replica groups, as far as float and exact accumulation share it.

Start reading at `reduction.py`. It all-reduces the counters of the microbatches (`microbatch_stats.py`,
`counter_exchange.py`) and then the gradient (`chunk_pipeline.py`), through an `Exchange` (`interface.py`).
`overlap.py` lets that begin during the last backward pass.
"""
