"""Run fingerprints, which distinguish a resumed run from another experiment in the same directory.

Start reading at `custom_loop.py`.
"""
