"""The files that a launched program writes, and their copies in the store. Imports no torch.

Every file that the program writes during or after training is in the store, or the store says why it isn't.

1. A host's processes append `records` to its `journal`, and those add up to a `history`.
2. `discovery` adds what other programs have written in the program's directories, given its `activity`, and
   what its `native_writes` have.
3. `disk` reads the state of the files that the history names.
4. `selection` is the pure function from the history and that state to the outputs, and to the reasons for the rest.
5. The launcher copies the outputs with `transfer` and `log_transfer`, after their `redaction`. A rank
   only makes `copy_requests`.
6. The `index` ties each stored file to a point of the run, and lists the files that the store lacks.
7. `restore` brings files back to a new host, and `verification` compares a download with the index.
8. `takeover` gives a new leader the files of the previous one, of which `prefetch` has already downloaded the large
   ones. `saved_models` knows which files the run would lose with its leader.

`hooks` has what a rank calls, and `trainer_checkpoints` what an integration calls.
"""
