"""A loop that uses Accelerate, before and after its conversion."""
