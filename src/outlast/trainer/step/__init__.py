"""What connects a `Trainer`'s step to the engine, so that the trainer needn't know of it.

Start reading at `steps.py`, and then `workload.py`.
"""
