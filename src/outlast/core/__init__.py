"""The code that is told what the training state is, and guesses nothing about a user's program.

The identity of the bits depends on this package. It imports only `config/`, `errors.py` and `utils/`, and
`launcher.py` has all that it knows of the process around it. Start reading at `engine/engine.py`.
"""
