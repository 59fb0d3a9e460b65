"""Converts the checkpoints that earlier releases have stored for a script, as they are read."""
