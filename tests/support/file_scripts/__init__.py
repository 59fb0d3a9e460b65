"""Generated scripts that work with files, and launches that interrupt them. See `test_generated_files.py`."""
