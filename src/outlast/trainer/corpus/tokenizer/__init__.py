"""Loading, training and exporting tokenizers.

Start reading at `load.py`.
"""
