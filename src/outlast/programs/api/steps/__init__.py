"""The steps of a custom loop: what happens before, around and after the body of `for step in run`.

Start reading at `step_sequence.py`.
"""
