"""What this host has: cores, memory, GPUs, network addresses and an operating system. Each module stands alone."""
