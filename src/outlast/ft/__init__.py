"""The package of `python -m outlast.ft.train`, which starts the built-in trainer with fault tolerance."""
