"""The batches of a user's loader or stream by their number, so that any group can read any of them.

Start reading at `batch_source.py`. `indexed_loader.py` covers map-style data, and `streams/` all other data.
`positions/` is separate: it only observes the loaders of a script that reads them itself.
"""
