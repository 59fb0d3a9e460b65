"""The weighted average over groups, and the splitting of a model into fragments."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from outlast.config.timeouts import Timeouts
from outlast.core.semisync import average
from outlast.core.semisync.fragments import split_into_fragments
from outlast.errors import ConfigError
from outlast.trainer.config import FaultTolerance


def test_a_link_of_three_megabits_a_second_is_fast_enough() -> None:
    """The chunks in flight between two groups that send fp32 arrive before the exchange times out."""
    bits = average.MAX_CHUNKS_IN_FLIGHT * average.CHUNK_NUMEL * 32
    assert bits / 3e6 < Timeouts.from_config(FaultTolerance(semi_sync_method="diloco")).exchange


@st.composite
def models(draw: st.DrawFn) -> tuple[list[str], list[str]]:
    """Draw weight names in order, and block names. Some blocks have no trainable weights."""
    blocks = [f"layers.{i}" for i in range(draw(st.integers(1, 12)))]
    frozen = draw(st.sets(st.sampled_from(blocks), max_size=len(blocks) - 1))
    inside = [f"{block}.{part}" for block in blocks for part in ("w1.weight", "norm") if block not in frozen]
    return ["embed.weight"] * draw(st.booleans()) + inside + ["norm.weight", "output"], blocks


@settings(max_examples=100, deadline=None)
@given(model=models(), pattern=st.sampled_from(["strided", "sequential"]), data=st.data())
def test_each_weight_is_in_one_fragment(model: tuple[list[str], list[str]], pattern: str, data: st.DataObject) -> None:
    names, blocks = model
    trained = [block for block in blocks if f"{block}.norm" in names]
    count = data.draw(st.integers(1, len(trained)))
    config = FaultTolerance(num_fragments=count, fragment_pattern=pattern)  # pyright: ignore
    fragments = split_into_fragments(names, blocks, config)
    assert sorted(name for fragment in fragments for name in fragment) == sorted(names)
    assert len(fragments) == count and all(fragments)
    fragment_of = {name: i for i, fragment in enumerate(fragments) for name in fragment}
    assignment = [fragment_of[f"{block}.norm"] for block in trained]
    assert assignment == [fragment_of[f"{block}.w1.weight"] for block in trained], "a block must not be split"
    assert assignment == ([i % count for i in range(len(trained))] if pattern == "strided" else sorted(assignment))
    assert max(map(assignment.count, assignment)) - min(map(assignment.count, assignment)) <= 1
    with pytest.raises(ConfigError, match=f"{len(trained)} blocks"):
        split_into_fragments(names, blocks, FaultTolerance(num_fragments=len(trained) + 1))


@settings(max_examples=50, deadline=None)
@given(
    assignment=st.lists(st.integers(0, 2), min_size=12, max_size=12).filter(
        lambda assignment: {0, 1, 2} <= {*assignment}
    )
)
def test_named_modules_define_the_fragments(assignment: list[int]) -> None:
    """`layers.1` must not match `layers.11`, or the reverse."""
    blocks = [f"layers.{i}" for i in range(12)]
    named = tuple(" ".join(block for block, i in zip(blocks, assignment, strict=True) if i == n) for n in range(3))
    config = FaultTolerance(num_fragments=3, module_fqns_per_model_fragment=named)
    fragments = split_into_fragments([f"{block}.weight" for block in blocks], blocks, config)
    assert [" ".join(name.removesuffix(".weight") for name in fragment) for fragment in fragments] == [*named]


@pytest.mark.parametrize(
    ("modules", "message"),
    [
        (("embed", "layers"), "output.weight is in no fragment"),
        (("embed layers", "layers.1 output"), "layers.1.w is in 2 fragments"),
        (("embed layers output", "layer"), "no trainable weight is in 'layer'"),
    ],
)
def test_modules_that_omit_or_duplicate_a_weight_are_rejected(modules: tuple[str, ...], message: str) -> None:
    names = ["embed.weight", "layers.0.w", "layers.1.w", "output.weight"]
    with pytest.raises(ConfigError, match=message):
        split_into_fragments(
            names, ["layers.0", "layers.1"], FaultTolerance(num_fragments=2, module_fqns_per_model_fragment=modules)
        )
