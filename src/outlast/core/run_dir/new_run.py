"""The check of a run directory that a command is to derive from another run. Imports no torch."""

from pathlib import Path

from outlast.errors import UserError


def check_new_run_dir(new: Path, parent: Path) -> None:
    """Check that the run directory `parent` exists, and that `new` can be created without changing or losing anything.

    Raises:
        UserError: One of them can't be used.
    """
    try:
        if not parent.is_dir():
            raise UserError(f"{parent}: no such directory; pass the run directory that `train` or `launch` printed")
        if new.resolve().is_relative_to(parent.resolve()):
            raise UserError(f"{new} is inside {parent}, which is only read: expected a separate directory")
        if new.exists() and (not new.is_dir() or any(new.iterdir())):
            raise UserError(f"{new} already exists: expected a new or empty directory")
        if new.resolve() == Path.cwd():  # replacing it would leave the user's shell in a deleted directory
            raise UserError(f"{new} is the working directory: expected another directory")
    except (OSError, RuntimeError) as e:  # the latter for a loop of symbolic links
        raise UserError(f"can't create {new} from {parent}: {e}; check both paths") from None
