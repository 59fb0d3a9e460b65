"""Lets a process continue a run although its script has drawn other initial weights.

That happens without a seed, or if only the first start draws numbers for a cache. Only the draw of the trainable
weights may differ, because the run's state replaces them. The first start records what later ones need to verify that:

    RUN/random_init.safetensors     the initial weights of an unseeded custom loop, or else samples of them
"""

import json
import math
import os
import sys
import uuid
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import Tensor, nn

from outlast.config.context.launch_context import launch_context
from outlast.config.sources.script_options import MIN_RANDOM_SEED
from outlast.core.parallel.shards import is_sharded
from outlast.core.run_dir.checkpoint_files import done_marker
from outlast.core.run_dir.run_identity import INITIAL_STATE
from outlast.programs.state.fingerprint.entries import FingerprintEntries
from outlast.programs.state.fingerprint.hyperparameters import short_hash
from outlast.utils.files.atomic_fs import sync
from outlast.utils.script_seeds import ScriptSeeds
from outlast.utils.user_program import script_text

FILE = "random_init.safetensors"
SAMPLES = 256
"""The number of elements of a tensor that are compared."""
MIN_SAMPLES = 64
"""The number of differing elements below which their statistics show nothing."""


def is_redraw(old: Tensor, new: Tensor) -> bool:
    """Return whether the differing elements of two samples could be independent draws from one distribution.

    That is not so for two versions of a pretrained model, which are correlated, or for a changed initialization.
    """
    differs = old != new
    old = old[differs].double()
    new = new[differs].double()
    if len(old) < MIN_SAMPLES:
        return True
    low, high = sorted((float(old.std()), float(new.std())))
    limit = 6 / math.sqrt(len(old))  # standard errors
    if not 0 < high <= 2.5 * low or abs(float(old.mean() - new.mean())) > limit * high * math.sqrt(2):
        return False
    return abs(float(torch.corrcoef(torch.stack([old, new]))[0, 1])) < limit


class RandomInit:
    """The initial weights of a script.

    Args:
        modules: The model and the other modules, before training.
        hashes_data: Whether a trainer runs the loop, and hashes its data. An unseeded custom loop's is checked by
            recomputing the first step, which needs all the first start's weights.
        seed: The seed of these weights, or None if that is unknown. Those of an unknown seed match no finished run,
            which may be the previous one of a sweep over seeds.

    Attributes:
        is_seeded: Whether the script or the launcher has set a seed. The weights then match only those of the same
            script, arguments and seeds, because anything else may be a change on purpose.
    """

    def __init__(self, modules: Sequence[nn.Module], hashes_data: bool, seed: int | None) -> None:
        is_managed = launch_context.is_launched or launch_context.config.fault_tolerance.enable
        self.is_seeded = is_managed or (seed is not None and seed < MIN_RANDOM_SEED)
        seeds = [each for each in (seed, ScriptSeeds.last_replaced) if each is not None and each < MIN_RANDOM_SEED]
        self._start = short_hash([ascii([script_text(), sys.argv[1:], seeds])]) if self.is_seeded else ""
        self._may_be_seeded = self.is_seeded or seed is None
        self._seed = seed or torch.initial_seed()
        self._is_sampled = hashes_data or self.is_seeded
        self._record: tuple[dict[str, Tensor], dict[str, str]] | None = None
        self._tensors: dict[str, Tensor] = {}
        unsaved: dict[str, Any] = {}
        for i, module in enumerate(modules):
            saved = module.state_dict(keep_vars=True).keys()
            self._tensors |= {f"{i}.{name}": p for name, p in module.named_parameters() if p.requires_grad or i}
            for name, buffer in module.named_buffers():
                (self._tensors if name in saved else unsaved)[f"{i}.{name}"] = buffer
            for path, layer in module.named_modules():
                unsaved |= {f"{i}.{path}.{k}": v for k, v in vars(layer).items() if _is_constant(k, v)}
        self._unsaved = FingerprintEntries({"unsaved": unsaved}).entries["unsaved"]

    @classmethod
    def of(cls, model: nn.Module, others: Sequence[Any], hashes_data: bool) -> "RandomInit | None":
        """Return the initial weights of the objects for `outlast.run`, or None if they can't be compared."""
        # A transformers trainer sets a seed when it is constructed, which is after the model was.
        is_reseeded = hashes_data and "transformers.trainer" in sys.modules
        seed = ScriptSeeds.last_replaced if is_reseeded else torch.initial_seed()
        modules = [model, *(o for o in others if isinstance(o, nn.Module))]
        with suppress(RuntimeError, TypeError):  # a tensor without plain contents, such as one on the meta device
            return None if any(map(is_sharded, modules)) else cls(modules, hashes_data, seed)
        return None

    def prepare_record(self, digest: str, constants: Mapping[str, str]) -> None:
        """Copy these weights for `record`, with their fingerprint entry and the hashes of the frozen ones."""
        metadata = {"digest": digest, "unsaved": self._unsaved, "seed": str(self._seed), "start": self._start}
        with suppress(RuntimeError, TypeError):
            values = {name: _sample(t) if self._is_sampled else t for name, t in self._dense().items()}
            copies = {name: t.detach().to("cpu", copy=True).contiguous() for name, t in values.items()}
            self._record = copies, metadata | {"constants": json.dumps(constants)}

    def record(self, run_dir: Path) -> None:
        """Store the weights that `prepare_record` has copied, if any, as those with which the run began."""
        record, self._record = self._record, None
        staged = run_dir / f".{FILE}.{uuid.uuid4().hex}"
        with suppress(OSError, SafetensorError, KeyError, ValueError):  # a restart then needs equal weights
            if record:
                save_file(record[0], staged, record[1])
                sync(staged)
                os.replace(staged, run_dir / FILE)  # noqa: PTH105

    def matches(self, run_dir: Path, stored: Mapping[str, Any]) -> bool:
        """Return whether the run with the fingerprint `stored` began with another draw of these weights."""
        done = done_marker(run_dir)
        recorded = read_record(run_dir)
        tensors = self._dense()
        if self._may_be_seeded and done and not launch_context.plan.is_during_launch(done.get("time_s", 0)):
            return False  # no further step would verify the data
        expected = [stored.get(INITIAL_STATE), self._unsaved, self._start]
        if [recorded.get(key, "") for key in ("digest", "unsaved", "start")] != expected:
            return False
        with suppress(OSError, SafetensorError), safe_open(run_dir / FILE, "pt") as file:
            if {*file.keys()} == tensors.keys() and all(self._fits(file.get_tensor(k), t) for k, t in tensors.items()):
                drawn = ((file.get_tensor(k), _sample(t)) for k, t in tensors.items() if t.requires_grad)
                return not self.is_seeded or any((new != old).any() and (new != new[0]).any() for old, new in drawn)
        return False

    def adopt(self, run_dir: Path) -> None:
        """Give an unseeded custom loop's modules the weights with which the run began, which `matches` has accepted."""
        if not self._is_sampled:
            with safe_open(run_dir / FILE, "pt") as file, torch.no_grad():
                for name, tensor in self._dense().items():
                    tensor.copy_(file.get_tensor(name))

    def _fits(self, old: Tensor, new: Tensor) -> bool:
        shape = _sample(new).shape if self._is_sampled else new.shape
        if old.shape != shape or old.dtype != new.dtype:
            return False
        return not new.is_floating_point() or is_redraw(_sample(old), _sample(new))

    def _dense(self) -> dict[str, Tensor]:
        return {
            name: t for name, t in self._tensors.items() if t.layout == torch.strided and not nn.parameter.is_lazy(t)
        }


def read_record(run_dir: Path) -> dict[str, str]:
    """Return the metadata that the run's first start has recorded, or an empty dictionary."""
    with suppress(OSError, SafetensorError), safe_open(run_dir / FILE, "pt") as file:
        return file.metadata() or {}
    return {}


def changed_constants(run_dir: Path, hashes: Mapping[str, str]) -> list[str]:
    """Return the names of the frozen parameters and non-persistent buffers that had other hashes at the first start."""
    recorded = json.loads(read_record(run_dir).get("constants", "{}"))
    return [name for name, value in hashes.items() if recorded.get(name, value) != value]


def first_seed(run_dir: Path) -> int | None:
    """Return the random seed with which PyTorch started in an unseeded run's first process, if it is known."""
    seed = read_record(run_dir).get("seed", "")
    return int(seed) if seed.isdecimal() and int(seed) >= MIN_RANDOM_SEED else None


def _is_constant(name: str, value: object) -> bool:
    """Return whether a module's attribute is one that no checkpoint restores, and that must stay the same."""
    if name == "name_or_path":  # of a pretrained transformers model
        return True
    return isinstance(value, Tensor) and value.layout == torch.strided and value.grad_fn is None


def _sample(tensor: Tensor) -> Tensor:
    """Return up to `SAMPLES` evenly spaced elements of a tensor, on the CPU."""
    count = min(tensor.numel(), SAMPLES)
    indices = torch.arange(count, device=tensor.device) * (tensor.numel() // max(count, 1))
    return tensor.detach().flatten()[indices].cpu()
