"""Records what a forward pass writes to buffers, such as running statistics. Start at `recorder`."""
