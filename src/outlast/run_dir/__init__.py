"""What a run keeps in its directory, and how two runs are told apart by that. Imports no torch.

Start reading at `checkpoint_files.py`. `state/checkpoint/` writes and loads the tensors in those files.
"""
