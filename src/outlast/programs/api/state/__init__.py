"""A custom loop as the engine sees it: its work, its gradients and its training state.

Start reading at `workload.py`, and then `loop_state.py`.
"""
