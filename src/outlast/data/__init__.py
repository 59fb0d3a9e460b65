"""Users' loaders and streams."""
