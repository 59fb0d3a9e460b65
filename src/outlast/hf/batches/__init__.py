"""The batches of a `Trainer`: its loader, and their sizes and counts under `--data-parallel`.

Start reading at `trainer_data.py`, and then `step_loader.py`.
"""
