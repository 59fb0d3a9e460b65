"""Turns the command line of `outlast launch` into its options and its run directory, and prints its help.

Start reading at `options.py`. A new option is declared in `launch_config.py`.
"""
