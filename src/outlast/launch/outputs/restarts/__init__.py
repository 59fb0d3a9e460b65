"""Makes a program's files part of its checkpoints, with or without a store. Imports no torch.

Until a start *arrives* at its checkpoint, it sees the files that the run's first start saw. On arrival, the files are
those of the checkpoint. That applies while one launcher runs all groups, to a start at which none of them is running.

1. `observer` sees each change that a rank is about to make, and keeps the versions that a resume may need.
2. `ownership` derives from the journal which files are the run's, and which of those a start must not see.
3. `capture` lists them in a `manifest` for each checkpoint, and `stored_versions` copies that to the store.
4. Before a start, `launch/start_files.py` renames them into `storage`. `cache_choice` says whether the caches go
   too, and `renames` gives the user's own files their first names.
5. `arrival` brings them back, and gives them the manifest's versions. The program must not use the
   `unrestored` ones.
6. The first step after that is the point of no return. Until then, the launcher can undo the start.

`node_files` extends this to a group whose hosts have separate disks.

`hooks` has what the engine calls. All modules identify a file by its name among the outputs; see `outputs/names.py`.
"""
