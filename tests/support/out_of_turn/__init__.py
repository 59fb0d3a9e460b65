"""Tests every kind of state at every place where outlast runs a user's code and then undoes or repeats it."""
