"""What the integrations of transformers, Lightning and torchtitan have in common. Nothing here imports those.

Start reading at `interface.py`, through which a framework's trainer uses a run.
"""
