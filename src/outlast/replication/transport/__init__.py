"""Abortable process groups that connect replica groups."""
