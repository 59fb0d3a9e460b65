"""What a run records of its program: the command, the code, the seeds and the loops. Imports no torch."""
