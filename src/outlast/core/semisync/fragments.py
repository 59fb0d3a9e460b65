"""Partitioning of a model's weights into fragments, as a pure function of their names."""

from collections.abc import Sequence

from outlast.config import FaultToleranceSettings
from outlast.errors import ConfigError


def split_into_fragments(
    names: Sequence[str], blocks: Sequence[str], config: FaultToleranceSettings
) -> list[list[str]]:
    """Split a model's weights into fragments: subsets that the groups synchronize in turn, one per round.

    Args:
        names: The weights' names, in model order.
        blocks: The names of the model's repeated blocks, in order.
        config: Gives the number of fragments, and the pattern or the modules of each.

    Returns:
        The weight names of each fragment. A weight outside all blocks goes to the first fragment if it precedes the
        blocks, and otherwise to the last.

    Raises:
        ConfigError: A fragment would be empty, or a weight is in no fragment or in several.
    """
    count = config.num_fragments
    if config.module_fqns_per_model_fragment:
        return _split_by_module(names, [fragment.split() for fragment in config.module_fqns_per_model_fragment])
    if count == 1:
        return [list(names)]
    blocks = [block for block in blocks if any(_is_in_module(name, block) for name in names)]
    if count > len(blocks):
        raise ConfigError(
            f"fault_tolerance.num_fragments = {count}, but the model has {len(blocks)} blocks with trainable weights: "
            "use at most that many fragments, or set module_fqns_per_model_fragment"
        )
    fragments: list[list[str]] = [[] for _ in range(count)]
    past_first_block = False
    for name in names:
        index = next((i for i, block in enumerate(blocks) if _is_in_module(name, block)), None)
        if index is None:
            fragments[-1 if past_first_block else 0].append(name)
            continue
        past_first_block = True
        fragments[index % count if config.fragment_pattern == "strided" else index * count // len(blocks)].append(name)
    return fragments


def _split_by_module(names: Sequence[str], modules: Sequence[Sequence[str]]) -> list[list[str]]:
    setting = "fault_tolerance.module_fqns_per_model_fragment"
    fragments: list[list[str]] = [[] for _ in modules]
    for name in names:
        matches = [i for i, fragment in enumerate(modules) if any(_is_in_module(name, module) for module in fragment)]
        if len(matches) != 1:
            found = f"{len(matches)} fragments" if matches else "no fragment"
            raise ConfigError(f"{setting}: {name} is in {found}; expected one")
        fragments[matches[0]].append(name)
    for fragment in modules:
        for module in fragment:
            if not any(_is_in_module(name, module) for name in names):
                raise ConfigError(f"{setting}: no trainable weight is in {module!r}; the model has {names[0]}, …")
    return fragments


def _is_in_module(name: str, module: str) -> bool:
    return name == module or name.startswith(f"{module}.")
