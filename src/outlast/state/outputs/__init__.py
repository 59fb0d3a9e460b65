"""The files that a launched program writes, and their copies in the store. Imports no torch.

The ranks record what they write in a `journal`, from which `selection` derives the outputs, which `transfer` and
`log_transfer` copy. The `index` ties each stored file to a point of the run, and `restore` brings files back to a new
host. `hooks` has what a rank calls, and `trainer_checkpoints` what an integration calls.
"""
