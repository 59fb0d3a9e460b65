"""The files that a launched program writes, and their copies in the store. Imports no torch.

The ranks record what they write in a `journal`, from which `selection` derives the outputs, which `transfer` copies.
"""
