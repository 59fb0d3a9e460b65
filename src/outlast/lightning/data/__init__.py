"""The batches of a module's training loaders, by epoch and index.

Start reading at `training_data.py`, and then `batch_reader.py`.
"""
