"""What the core must know of the data that earlier releases have stored: their fingerprints and their events."""
