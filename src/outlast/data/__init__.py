"""Training data: users' loaders and streams, and the built-in trainer's pipeline from text to ordered samples.

The two don't import each other, and the corpus pipeline doesn't import torch.
"""
