"""Loading, training and exporting tokenizers."""
