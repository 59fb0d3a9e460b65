"""The launcher's processes that don't train: the lighthouse, the dashboard, alerts and the inspector.

Start reading at `helper_process.py`, which starts each of them.
"""
