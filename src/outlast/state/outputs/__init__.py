"""The files that a launched program writes, and their copies in the store. Imports no torch.

The ranks record what they write in a `journal`, from which `selection` derives the outputs, which `transfer` copies.
The `index` ties each stored file to a point of the run, and `restore` brings files back to a new host.
`hooks` has what a rank calls.
"""
