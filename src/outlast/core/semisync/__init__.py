"""Semi-synchronous training (DiLoCo, LocalSGD): groups take inner steps independently and average periodically.

Start reading at `strategy.py`.
"""
