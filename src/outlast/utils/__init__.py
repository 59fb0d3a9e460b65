"""Helpers that know nothing of training. Each module stands alone.

This folder has those that deal with Python itself and with the user's program: imports, patches, threads and the
versions of libraries. The others are in `files/`, `host/`, `messages/` and `processes/`.
"""
