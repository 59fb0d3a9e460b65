"""What a run keeps in its store besides the outputs, with one module for each kind of file. Imports no torch.

Start reading at `checkpoint_store.py`, and then `store_ownership.py`. All requests go through `client/`.

These are the main files of a store. `core/run_dir/own_files.py` has the complete list.

    checkpoints/       the uploaded checkpoints; each one's manifest is written last, and one without it is ignored
    events/            the event log, in chunks, because an object store can't append to a file
    logs/              each launch's log, in chunks
    outputs/           the files that the script has written; `_finished/` in it marks the run as finished, and until
                       then large logs continue in `_chunks/`
    output-index/      the step to which each output belongs, so that a rollback can withdraw it; also which outputs are
                       models, the files that are missing or left out, and hashes of the code that wrote the results
    rollbacks/         the rollback log
    rolled-back/       the checkpoints and outputs that `checkpoint.load_step` has superseded
    run.json           the fingerprint of the run that owns the store
    run_id             a random id that tells the run from others with the same settings
    sources.json       hashes of the script's source files
    startup/           copies of the run directory's files that decide how a process starts (`startup_files.py`), which
                       are uploaded before any checkpoint that needs them
    next_losses.json   a copy of the run directory's file, so that a new host can verify its resume
    machines/          the files through which the hosts of a pool find each other, and claim the end of the run
    lease/             which launch trains the run, and which one waits for it
    tracker_ids/       the ids under which all hosts log to an experiment tracker
    stop.json          the record of `outlast stop`
    restarts/          one file for each restart of the whole run since its newest checkpoint
    failures/          the end of each log, after a failed launch
    trainings/N/       the files of the program's Nth training, from the second on

Without a store, `sources.json`, `stop.json` and `restarts/` are in the run directory.
"""
