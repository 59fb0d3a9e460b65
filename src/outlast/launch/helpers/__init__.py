"""The launcher's processes that don't train: the lighthouse, the dashboard, alerts and the inspector.

`utils/processes/helper_process.py` starts each of them. Start reading at `lighthouse.py`.
"""
