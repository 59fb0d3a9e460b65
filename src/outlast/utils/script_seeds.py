"""Observes the seeds from which a script draws random numbers, because `torch.manual_seed` leaves no trace of them."""

import functools
import sys
from typing import Any


class ScriptSeeds:
    """The calls of `torch.manual_seed` since outlast was imported."""

    num_calls = 0
    first: int | None = None
    """The seed that the script passed to its first call."""
    before_first: int | None = None
    """The seed from which the script drew before the first call, if it did."""
    last_replaced: int | None = None
    """The latest seed from which it drew before any call."""


def drawn_seed() -> int | None:
    """Return the seed of PyTorch's global generator, or None if nothing has been drawn since it was set."""
    torch = sys.modules["torch"]
    unused = torch.Generator("cpu").manual_seed(seed := torch.initial_seed())
    return None if torch.equal(torch.get_rng_state(), unused.get_state()) else seed


def watch_seeds(torch: Any) -> None:
    """Wrap `torch.manual_seed`, so that it updates `ScriptSeeds`."""
    original = torch.manual_seed

    @functools.wraps(original)
    def manual_seed(seed: int) -> Any:
        if (replaced := drawn_seed()) is not None:
            ScriptSeeds.last_replaced = replaced
        ScriptSeeds.before_first = ScriptSeeds.before_first if ScriptSeeds.num_calls else replaced
        ScriptSeeds.first = int(seed) if ScriptSeeds.first is None else ScriptSeeds.first
        ScriptSeeds.num_calls += 1
        return original(seed)

    if torch.random.manual_seed is original:  # pickle and torch.compile expect one function under both names
        torch.random.manual_seed = manual_seed
    torch.manual_seed = manual_seed
