"""What Lightning reports and writes during a `fit`: logged values, loggers, checkpoint files and the progress bar.

Only the leader writes those, so start reading at `leader.py`.
"""
