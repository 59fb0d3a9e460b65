"""Every bundled config parses, validates, builds a model, and fits on the GPUs that its comment names."""

import itertools
import re
from pathlib import Path

import pytest
from paths import ROOT

from outlast.config.sources.parser import Sources
from outlast.config.sources.precedence import decide
from outlast.config.sources.setting_types import types_of
from outlast.core.gradients.float.float_accumulator import make_accumulator
from outlast.core.parallel.shards import local
from outlast.errors import ConfigError
from outlast.trainer.config import Config, check_config, load_config
from outlast.trainer.config.debug_batch import fit_debug_batch
from outlast.trainer.config.parser import build_config
from outlast.trainer.models import build

CONFIGS = sorted((ROOT / "configs").glob("*.toml"))
GROUPS = {"llama3_100M": (1, 24), "llama3_1B": (1, 80), "llama3_8B": (8, 80), "llama3_70B": (128, 80)}
"""Ranks per group, and GPU memory in GB."""
RESERVED = 0.25
"""Fraction of GPU memory reserved for activations, all-gathered weights and fragmentation."""


def ranks_of(file: Path) -> int:
    return GROUPS.get(file.stem, (1, 0))[0]


def state_bytes(c: Config, ranks: int, vocab_size: int) -> float:
    """Return one rank's persistent memory: weights, optimizer state and gradient accumulator."""
    model = build(c.model, vocab_size, c.training.seq_len)
    params = list(model.parameters())
    unit = c.training.local_batch_size * ranks
    sums = make_accumulator(c.training.accumulation, params, c.units(ranks), unit * c.training.seq_len, in_place=True)
    tensors = [*3 * params, sums.buffer.sums]  # with AdamW's two moments
    return sum(local(t).nbytes for t in tensors) / ranks


@pytest.mark.parametrize("file", CONFIGS, ids=lambda file: file.stem)
def test_config_is_valid_with_and_without_fault_tolerance(file: Path) -> None:
    for args in ([], ["--fault_tolerance.enable"]):
        check_config(load_config(file, args, check=False), ranks_of(file))


def fit(file: Path, groups: int, ranks: int, *flags: str) -> tuple[Config, Config, str]:
    """Return a group's config before and after `fit_debug_batch`, and the notice."""
    args = [f"--config={file}", "--fault_tolerance.enable", f"--fault_tolerance.group_size={groups}", *flags]
    decision = decide(Sources.from_args(args).candidates(types_of(Config)))
    config = build_config(decision, Config)
    return config, *fit_debug_batch(config, decision, str(file), ranks)


@pytest.mark.parametrize("file", [file for file in CONFIGS if "debug" in file.stem], ids=lambda file: file.stem)
def test_a_debug_batch_changes_only_where_it_would_be_rejected(file: Path) -> None:
    for groups, ranks in itertools.product((1, 2, 3, 5), (1, 2, 3, 4, 8)):
        given, fitted, notice = fit(file, groups, ranks)
        check_config(fitted, ranks)
        assert bool(notice) == (fitted != given)
        if notice:
            with pytest.raises(ConfigError, match="global_batch_size"):
                check_config(given, ranks)


def test_a_batch_that_the_user_has_chosen_stays(tmp_path: Path) -> None:
    bundled, edited = ROOT / "configs/llama3_debug.toml", tmp_path / "llama3_debug.toml"
    edited.write_text(bundled.read_text().replace("global_batch_size = 8", "global_batch_size = 6"))
    assert fit(bundled, 2, 4)[1].training.global_batch_size == 16
    assert fit(bundled, 2, 4, "--training.global_batch_size=8")[1].training.global_batch_size == 8
    assert fit(edited, 2, 4)[1].training.global_batch_size == 6


@pytest.mark.parametrize("name", GROUPS)
def test_rank_fits_on_its_gpu(name: str) -> None:
    ranks, gpu_gb = GROUPS[name]
    file = next(file for file in CONFIGS if file.stem == name)
    c = load_config(file, check=False)
    vocab_size = 32768 if name == "llama3_100M" else 128256
    t = c.training
    tokens = t.local_batch_size * t.seq_len
    logits = tokens * vocab_size * (2 + 4 + 4)  # bf16, then fp32 and its gradient
    state = state_bytes(c, ranks, vocab_size)
    pattern = rf"group uses {ranks if ranks > 1 else 'one'} GPUs? with {gpu_gb} GB; weights.* take {state / 1e9:.0f} GB"
    assert re.search(pattern, file.read_text()), pattern
    assert (state + logits) / 1e9 < (1 - RESERVED) * gpu_gb, (
        f"{state / 1e9:.1f} GB of state, {logits / 1e9:.1f} of logits"
    )
