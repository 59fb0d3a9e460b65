"""Random JSON values for property tests of parsers."""

import random
from typing import Any

_CHARACTERS = 'ab \n\t"\\\\[]{},:/é語😀\u2028'


def random_string(rng: random.Random) -> str:
    """Return a short string that is rich in quotes, backslashes and brackets."""
    return "".join(rng.choices(_CHARACTERS, k=rng.randrange(8)))


def random_value(rng: random.Random, max_depth: int = 5) -> Any:
    """Return a JSON value that is nested at most `max_depth` deep."""
    kind = rng.randrange(6 if max_depth else 3)
    if kind == 0:
        return rng.choice([None, True, False, rng.randint(-(10**12), 10**12), rng.gauss() * 10 ** rng.randint(-30, 30)])
    if kind < 3:
        return random_string(rng)
    items = [random_value(rng, max_depth - 1) for _ in range(rng.randrange(4))]
    return items if kind == 3 else {random_string(rng): item for item in items}


def depth_of(value: Any) -> int:
    """Return how deeply a value's lists and dictionaries are nested."""
    if not isinstance(value, list | dict):
        return 0
    return 1 + max(map(depth_of, value.values() if isinstance(value, dict) else value), default=0)
