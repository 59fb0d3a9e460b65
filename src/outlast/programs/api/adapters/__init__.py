"""Support for what a custom loop may use besides a model and an optimizer, with one module for each.

`accelerate_loops.py` is a typical one.
"""
