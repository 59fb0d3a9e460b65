"""Batch sources over data that can only be read in order."""
