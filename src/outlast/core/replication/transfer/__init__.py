"""Transfer of training state from the memory of peers to a lagging group, while the peers keep training.

Start reading at `server.py`, and then `client.py`.
"""
