"""Everything between replica groups.

This folder performs the step protocol's I/O, so start reading at `coordinator.py`. `protocol/` makes the decisions, and
`lighthouse/` tracks the members. `transport/` carries the gradients. `healing/` brings a group up to date, with the
state that `transfer/` carries.
"""
