"""Users' loaders and streams, and in `corpus/` the data of the built-in trainer, which doesn't import torch."""
