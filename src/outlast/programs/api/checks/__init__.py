"""Warnings and errors for a script that would compute something else than its author expects.

Each module is one kind of mistake. Those that need no module of their own are in `diagnostics.py`.
"""
