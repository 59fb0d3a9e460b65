"""DDP's ranks in Lightning, whether they are processes of a group or are emulated for `--data-parallel`.

Start reading at `rank_strategy.py` for the emulation, and at `device_setup.py` for a trainer's `devices`.
"""
