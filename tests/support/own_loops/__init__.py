"""Scripts that have their own training loops: `generator.py` writes them, and `forks.py` runs them."""
