"""Where a setting's value comes from: a file, a flag or an argument, and which of those wins. Imports no torch.

Start reading at `parser.py`, and then `precedence.py`.
"""
