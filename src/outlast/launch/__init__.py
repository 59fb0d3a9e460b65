"""The launcher: runs a lighthouse and the replica groups of one host, and restarts them when they fail.

Only the fork server, its ranks and the trainer inspection subprocess import torch; the launcher never does.
"""
