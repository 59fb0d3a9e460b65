"""A seeded soak test of whole hosts that share only a bucket.

`schedule` draws the faults, `pool` runs `soak_train.py` on real launchers and injects them, and `checks` judges
the record.
"""
