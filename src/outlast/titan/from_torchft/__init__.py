"""Runs a job that was written for torchtitan with torchft: its config, its settings and its checkpoints.

Start reading at `torchft_trainer.py`.
"""
