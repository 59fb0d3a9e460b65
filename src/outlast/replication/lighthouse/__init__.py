"""The lighthouse, which decides which groups take part in each step: server, client and heartbeats."""
