"""The training engine that the built-in trainer, `outlast.run` and the integrations share.

Start reading at `engine.py`.
"""
