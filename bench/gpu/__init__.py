"""The checks that `scripts/gpu` runs."""
