"""One optimizer step of a `Trainer`: its microbatches, their losses and their gradients.

Start reading at `microbatches.py`, and then `microbatch_computer.py`.
"""
