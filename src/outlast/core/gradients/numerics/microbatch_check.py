"""Checks that a microbatch of a user's script is a pure function of its number and the weights."""

from collections.abc import Mapping, Sequence

import xxhash
from torch import Tensor, nn

from outlast.core.gradients.numerics.flat_gradients import flatten_gradient
from outlast.core.gradients.numerics.tensor_hash import digest_input, digest_inputs
from outlast.errors import UserError


def module_hashes(modules: Sequence[nn.Module]) -> dict[str, int]:
    """Return a hash of each parameter and persistent buffer, keyed by the name to show in messages."""
    hashes = dict[str, int]()
    values = list[tuple[str, Tensor]]()
    for i, module in enumerate(modules):
        prefix = f"{type(module).__name__}'s " if i else ""
        for name, value in module.state_dict().items():
            if isinstance(value, Tensor) and not name.endswith("_extra_state"):
                values.append((f"{prefix}{name}", flatten_gradient(value)))
    for (key, _), content in zip(values, digest_inputs(value for _, value in values), strict=True):
        hashes[key] = xxhash.xxh3_64_intdigest(content, hashes.get(key, 0))
    return hashes


def parameter_hashes(parameters: Mapping[str, Tensor]) -> dict[str, int]:
    """Return a hash of this rank's shard of each parameter."""
    contents = digest_inputs(flatten_gradient(p.detach()) for p in parameters.values())
    return {name: xxhash.xxh3_64_intdigest(content) for name, content in zip(parameters, contents, strict=True)}


def check_unchanged(modules: Sequence[nn.Module], before: dict[str, int], where: str) -> None:
    """Check that a microbatch or an item changed no parameter or buffer, given the `module_hashes` from before it ran.

    Raises:
        UserError: A parameter or buffer changed.
    """
    if changed := [name for name, found in module_hashes(modules).items() if found != before.get(name)]:
        raise buffer_change_error(changed[0], where)


def buffer_change_error(name: str, where: str) -> UserError:
    """Build the error to raise when a parameter or buffer has changed outside the optimizer step."""
    return UserError(
        f"{name} changed during {where}: expected only the update to change the model, because each group computes "
        "different microbatches; change it together with the optimizer step, or, if a library's layer changes it only "
        "in training mode, keep that layer in eval mode"
    )


def tensor_hash(grad: Tensor) -> int:
    """Return a hash of the elements of this rank's shard of a gradient."""
    return xxhash.xxh3_64_intdigest(digest_input(flatten_gradient(grad)))


def gradient_hash(params: Sequence[Tensor]) -> int:
    """Return a hash of the parameters' gradients."""
    contents = digest_inputs(flatten_gradient(p.grad) for p in params if p.grad is not None)
    return combine_hashes([None if p.grad is None else xxhash.xxh3_64_intdigest(next(contents)) for p in params])


def combine_hashes(parts: Sequence[object]) -> int:
    """Return a 40-bit hash of some numbers, small enough that the groups can sum many of them in an int64."""
    return xxhash.xxh3_64_intdigest(repr(list(parts)).encode()) >> 24
