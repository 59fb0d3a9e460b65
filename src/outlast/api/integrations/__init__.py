"""Code that the transformers, Lightning and torchtitan integrations share."""
