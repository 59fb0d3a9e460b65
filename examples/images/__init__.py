"""An image classifier with BatchNorm and an epoch loop."""
