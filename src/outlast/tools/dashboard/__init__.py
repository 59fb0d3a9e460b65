"""The web dashboard, which shows a live or finished run from its event log.

Start reading at `run_model.py`, and then `status.py`.
"""
