"""What experiment trackers need in order to show one run, although its leader changes.

Each library has its own modules. `core/engine/leadership.py` tells them when this process leads.
"""
