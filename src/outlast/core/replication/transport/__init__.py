"""Abortable process groups that connect replica groups.

Start reading at `cross_group.py`.
"""
