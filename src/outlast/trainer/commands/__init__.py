"""The commands of the built-in trainer. They import torch only once their arguments are parsed, if at all.

Each module is one command.
"""
