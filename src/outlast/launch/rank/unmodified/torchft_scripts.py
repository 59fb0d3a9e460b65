"""Points a script that still uses torchft's `Manager` to the migration guide.

The constructor is replaced with an error, because such a script would wait for another lighthouse.
"""

from types import ModuleType
from typing import Any, NoReturn

from outlast.errors import UserError

_VARIABLES = ("TORCHFT_LIGHTHOUSE", "REPLICA_GROUP_ID", "NUM_REPLICA_GROUPS")
"""The environment variables that torchft's launchers set. A script may read them before it creates its `Manager`."""
_REMEDY = "but outlast launch expects a script that calls outlast.run: see `outlast docs torchtitan`"


def reject_managers(module: ModuleType) -> None:
    """Make the `Manager` of the module `torchft.manager` raise a `UserError` when it is created."""

    def reject(*_: Any, **__: Any) -> NoReturn:
        raise UserError(f"the script creates a torchft Manager, {_REMEDY}")

    module.Manager.__init__ = reject


def describe_missing_variable(error: Exception) -> str:
    """Return a message if an error says that one of torchft's environment variables is unset, or else ""."""
    name = next((name for name in _VARIABLES if isinstance(error, KeyError) and error.args == (name,)), "")
    return name and f"the script reads torchft's variable {name}, {_REMEDY}"
