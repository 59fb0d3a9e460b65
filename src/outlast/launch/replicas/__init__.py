"""The launcher's replica groups: forking their ranks, noticing their exits, and deciding on restarts.

Start reading at `restart_policy.py` for the decisions, and at `replica_pool.py` for the processes.
"""
