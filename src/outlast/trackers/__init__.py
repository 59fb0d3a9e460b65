"""What TensorBoard and Weights & Biases need in order to show one run, although its leader changes."""
