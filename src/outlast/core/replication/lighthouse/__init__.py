"""The lighthouse, which decides which groups take part in each step: server, client and heartbeats.

Start reading at `quorum.py` for its rules, and at `client.py` for a group's side.
"""
