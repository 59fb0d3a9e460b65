"""The base class of outer optimizers for semi-synchronous training.

To add a method, write a module like `diloco.py` and register it in `outlast.config.fault_tolerance.METHODS`.
"""

from collections.abc import Mapping
from typing import ClassVar

from torch import Tensor

from outlast.config import Settings
from outlast.core.gradients.numerics.codec import Codec


class Method:
    """Base class of outer optimizers, which update the shared weights from the groups' mean pseudo-gradient.

    Args:
        config: The run's settings.
    """

    state: ClassVar[tuple[str, ...]] = ()
    """Names of the per-weight state: zero-initialized tensors, checkpointed and healed with the weight."""
    matrix_codec: Codec | None = None
    """The codec of parameters with two or more dimensions, if not `fault_tolerance.codec`. Enables error feedback."""
    error_decay = 1.0
    """The factor by which the error buffer is multiplied before it is added to the next pseudo-gradient."""
    warmup_rounds = 0
    """The number of a fragment's initial rounds whose compression error is dropped instead of buffered."""

    def __init__(self, config: Settings) -> None: ...

    def move(self, outer: Tensor, gradient: Tensor, state: Mapping[str, Tensor]) -> None:
        """Update outer weights in place. The result must be bitwise identical on all groups, on any hardware.

        Use only operations that round the same everywhere: +, -, *, / and sqrt of tensors. Avoid `alpha=` and
        `addcmul`, which may round once or twice, division by a Python scalar on a GPU, and functions such as exp.

        Args:
            outer: The outer weights, which all groups share; float32, or float64 if the parameter is.
            gradient: The groups' mean of outer minus inner weights, shaped like `outer`. It may be overwritten.
            state: This weight's state tensors, by name.
        """
        raise NotImplementedError
