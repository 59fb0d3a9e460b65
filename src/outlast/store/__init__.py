"""What a run keeps in its store besides the outputs, with one module for each kind of file. Imports no torch.

Start reading at `checkpoint_store.py`, and then `store_ownership.py`. All requests go through `client/`.
"""
