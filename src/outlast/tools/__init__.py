"""The commands that prepare, watch and examine a run without training it.

Each module or subpackage is one command, or a family of them. `outlast/cli.py` lists their entry points.
"""
