"""Short, complete examples of extending the built-in trainer; see `outlast docs frameworks`."""
