"""Coordination between launchers on several hosts.

Start reading at `discovery.py`. For a group that spans several hosts, read `roster.py` and then `host_pool.py`.
"""
