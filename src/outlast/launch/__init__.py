"""The launcher: runs a lighthouse and the replica groups of one host, and restarts them when they fail.

`script.py` is the entry point, and `supervisor.py` the main loop. Start reading there. This folder has that loop, its
faults and its end. The subpackages are:

- `command_line/` turns the command into options.
- `replicas/` starts and restarts the groups, and `helpers/` the lighthouse and the other processes.
- `console/` is what the launcher prints, and `store/` what it uploads and looks for in the store.
- `outputs/` copies the files that the program writes to the store. A rank calls its `hooks.py`.
- `multinode/` and `ray/` add other hosts.
- `rank/` is the code that runs inside each rank, around the user's program.

Only the fork server, its ranks and the trainer inspection subprocess import torch; the launcher never does.
"""
