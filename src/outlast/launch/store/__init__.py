"""What a launcher itself does in the store: it uploads outputs, logs and signs of life, and looks for a stop.

Start reading at `store_reports.py`, and at `outputs.py` for the script's files. The ranks upload the checkpoints.
"""
