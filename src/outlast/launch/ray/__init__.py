"""`outlast launch --ray`: the launcher is a Ray driver, and each replica group runs in an actor of its own.

Start reading at `driver.py`, and then `pool.py` and `actor.py`.
"""
