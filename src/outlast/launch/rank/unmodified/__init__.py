"""Support for scripts that don't call outlast themselves, which `outlast launch` runs as they are.

Start reading at `supervision.py`.
"""
