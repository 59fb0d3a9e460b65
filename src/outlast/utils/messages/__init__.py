"""The text that outlast shows and stores: its logger, the formats of numbers, and the removal of secrets.

Start reading at `log.py`.
"""
