"""What a run keeps in its directory, and how two runs are told apart by that. Imports no torch.

Start reading at `checkpoint_files.py`. `core/checkpoint/` writes and loads the tensors in those files.

These are the main files of a run directory. `own_files.py` has the complete list.

    checkpoints/             one directory for each checkpoint
    events/                  the event log, with one file for rank 0 of each group and for each launcher
    logs/                    the output of each process, and one log of each launch with all of it
    config.toml              the settings
    script.json              the script and its arguments
    done.json                the end marker, with the last step and its digest
    undone.jsonl             one line for each rollback (`core/events/rollback_log.py`)
    rolled-back/             the checkpoints that `checkpoint.load_step` has superseded
    next_losses.json         the losses of the step after a checkpoint, against which a resume is verified
    start/, hash_seed/       values with which every later process must start too (`script_start.py`)
    listings/                the orders in which the script has first seen its directories (`listing_record.py`)
    starting_point/          the framework's checkpoint that the run has started from, if any
    random_init.safetensors  the initial weights or samples of them, by which a restart recognizes another draw
    programs/                how the program was started, for `outlast replay`
    written/                 which files the script has written, and their earlier versions (`launch/outputs/`)
    after_training/          the lock of the group that runs the rest of the script, and a record that it has finished
    preparation/             the locks with which groups take turns in `prepare_data` and `main_process_first`
    hangs/                   a record of each kill by a watchdog, which raises the time allowed
    undivided_evaluation     an empty file; processes that start after its creation don't divide evaluations
    users/                   the lock that admits one run at a time (`run_lock.py`)
    job.json                 the job's token and lighthouse address, while the launcher runs
    launch.sock              the socket for `outlast join`, `leave` and `kill`
    lighthouse.db            the last quorum, and the members that have left
    machines/                the files through which several launchers find each other
    run_id                   a copy of the store's run id, which shows whose state the directory holds
    trainings/N/             the directory of the program's Nth training, from the second on
"""
