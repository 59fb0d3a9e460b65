"""An argument parser that reports errors in one line. Imports no torch."""

import argparse
from typing import NoReturn

from outlast.errors import ConfigError


class Parser(argparse.ArgumentParser):
    """An `ArgumentParser` that raises `ConfigError` for invalid arguments instead of exiting."""

    def error(self, message: str) -> NoReturn:
        """Raise an argument parsing error as a `ConfigError` that points to `--help`."""
        raise ConfigError(f"{message}; see `{self.prog} --help`")
