"""Comparisons with torchtitan, on its own and on torchft."""
