"""The step protocol between replica groups, as state machines and pure functions without I/O."""
