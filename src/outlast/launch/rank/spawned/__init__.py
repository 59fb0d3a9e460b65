"""Runs a script that starts its own ranks with `torch.multiprocessing.spawn`.

Only a launched process gets checkpoints, so the launcher's ranks take the place of the script's children:

1. `discovery.py` lets the first start spawn real children. Once those turn out to be ranks, the launcher starts again
   with as many.
2. In `ranks.py`, rank 0 then runs the script. The other ranks wait until it calls `spawn`, get the function and its
   arguments as children would, and run only the script's top level and that function. Rank 0 makes the call of the
   first child itself, and then goes on with the script.
3. `top_level.py` gives each call the state that a child would have, without the effects of the parent's own code.
"""
