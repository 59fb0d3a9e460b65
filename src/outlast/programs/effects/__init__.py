"""Runs a program's code out of turn: finds its side effects, undoes them, and records them for other processes.

Code runs *out of turn* if the plain program wouldn't run it then: a batch that is computed ahead of earlier ones, a
trial, or a start hook that a restarted process repeats. A change that can't be undone or sent is an *obstacle*, after
which every process runs that code in order. No other package copies a program's state for this purpose.

Start at `watch`, and then read `record` and `obstacles`. docs/internals/effects.md lists the places that use them.
"""
