"""Readers for source data: text files, JSON, CSV, Parquet and Arrow.

Start reading at `sources.py`.
"""
