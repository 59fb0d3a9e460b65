"""The microbatches of a custom loop: what happens around the body of `for microbatch in step`.

Start reading at `microbatch_loops.py`, and then `microbatch_runner.py`.
"""
