"""The commands that prepare, watch and examine a run without training it."""
