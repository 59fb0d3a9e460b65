"""The optimizers and learning rate schedulers that programs are built from."""

import inspect
import pkgutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor
from torch.optim import Optimizer, lr_scheduler


@dataclass(frozen=True)
class OptimizerSpec:
    """How to build an optimizer, and which parameters it accepts in plain PyTorch."""

    path: str
    options: Sequence[Mapping[str, Any]] = ({},)
    lr: float = 0.02
    linear: bool = False
    """The update is proportional to the gradient, so the learning rate is divided by the loss scale."""
    complex: bool = True
    sparse: bool = False
    dense: bool = True
    matrices_only: bool = False

    @property
    def cls(self) -> type[Optimizer]:
        return pkgutil.resolve_name(self.path)

    def variants(self) -> list[dict[str, Any]]:
        """Return each set of options with each implementation: for-loop, foreach and fused."""
        arguments = inspect.signature(self.cls).parameters
        implementations = [{}, *({name: True} for name in ("foreach", "fused") if name in arguments)]
        return [{**options, **implementation} for implementation in implementations for options in self.options]

    def accepts(self, param: Tensor, is_sparse: bool, options: Mapping[str, Any]) -> bool:
        """Return whether the optimizer can update a parameter, whose gradient may be sparse."""
        if options.get("fused") and (is_sparse or param.is_complex()):
            return False
        if (self.matrices_only and param.dim() != 2) or (param.is_complex() and not self.complex):
            return False
        return self.sparse and not options.get("weight_decay") if is_sparse else self.dense


DECAY = {"weight_decay": 0.1}
OPTIMIZERS = {
    "SGD": OptimizerSpec(
        "torch.optim:SGD",
        [{}, {"momentum": 0.9, "dampening": 0.5}, {"momentum": 0.9, "nesterov": True, **DECAY}],
        linear=True,
        sparse=True,
    ),
    "AdamW": OptimizerSpec("torch.optim:AdamW", [{}, {"amsgrad": True, "betas": [0.8, 0.9]}]),
    "Adam": OptimizerSpec("torch.optim:Adam", [{}, {"maximize": True, **DECAY}]),
    "Adadelta": OptimizerSpec("torch.optim:Adadelta", [{}, DECAY], lr=1.0),
    "Adafactor": OptimizerSpec("torch.optim:Adafactor", [{}, DECAY], complex=False),
    "Adagrad": OptimizerSpec(
        "torch.optim:Adagrad", [{}, {"initial_accumulator_value": 0.1, "lr_decay": 0.1}], sparse=True
    ),
    "Adamax": OptimizerSpec("torch.optim:Adamax", [{}, DECAY]),
    "ASGD": OptimizerSpec("torch.optim:ASGD", [{}, {"t0": 2, **DECAY}], linear=True),
    # With one iteration, L-BFGS evaluates its closure once per step.
    "LBFGS": OptimizerSpec("torch.optim:LBFGS", [{"max_iter": 1, "history_size": 3}], linear=True),
    "Muon": OptimizerSpec("torch.optim:Muon", [{}, {"nesterov": False}], complex=False, matrices_only=True),
    "NAdam": OptimizerSpec("torch.optim:NAdam", [{}, {"decoupled_weight_decay": True, **DECAY}]),
    "RAdam": OptimizerSpec("torch.optim:RAdam", [{}, DECAY], linear=True),
    "RMSprop": OptimizerSpec("torch.optim:RMSprop", [{}, {"centered": True, "momentum": 0.9}], lr=0.002),
    "Rprop": OptimizerSpec("torch.optim:Rprop"),
    "SparseAdam": OptimizerSpec("torch.optim:SparseAdam", sparse=True, dense=False),
    "transformers.Adafactor": OptimizerSpec(
        "transformers.optimization:Adafactor",
        [{"relative_step": False}, {"relative_step": False, "scale_parameter": False, "beta1": 0.9}],
        complex=False,
    ),
    "AdamWScheduleFree": OptimizerSpec("schedulefree:AdamWScheduleFree", [{"warmup_steps": 2}], complex=False),
    "SGDScheduleFree": OptimizerSpec("schedulefree:SGDScheduleFree", [{}, DECAY], linear=True, complex=False),
    "Prodigy": OptimizerSpec("prodigyopt:Prodigy", [{"d0": 1e-3}], lr=1.0, complex=False),
    "Lion": OptimizerSpec("lion_pytorch:Lion", [{}, DECAY], complex=False),
}


def _rate(optimizer: Optimizer) -> float:
    return optimizer.param_groups[0]["lr"]


def _warm_up_and_decay(optimizer: Optimizer) -> list[lr_scheduler.LRScheduler]:
    return [lr_scheduler.LinearLR(optimizer, 0.5, total_iters=2), lr_scheduler.MultiStepLR(optimizer, [1, 3], 0.5)]


def _has_momentum(optimizer: Optimizer) -> bool:
    return "betas" in optimizer.defaults or bool(optimizer.defaults.get("momentum"))


SCHEDULERS: dict[str, Callable[[Optimizer], lr_scheduler.LRScheduler]] = {
    "StepLR": lambda o: lr_scheduler.StepLR(o, 2, 0.5),
    "ExponentialLR": lambda o: lr_scheduler.ExponentialLR(o, 0.8),
    "ChainedScheduler": lambda o: lr_scheduler.ChainedScheduler(_warm_up_and_decay(o)),
    "ConstantLR": lambda o: lr_scheduler.ConstantLR(o, 0.5, 3),
    "CosineAnnealingLR": lambda o: lr_scheduler.CosineAnnealingLR(o, 8),
    "CosineAnnealingWarmRestarts": lambda o: lr_scheduler.CosineAnnealingWarmRestarts(o, 2, 2),
    "CyclicLR": lambda o: lr_scheduler.CyclicLR(
        o, _rate(o) / 4, _rate(o), 2, mode="triangular2", cycle_momentum=_has_momentum(o)
    ),
    "LambdaLR": lambda o: lr_scheduler.LambdaLR(o, lambda step: 1 / (1 + step)),
    "LinearLR": lambda o: lr_scheduler.LinearLR(o, 0.25, total_iters=4),
    "MultiplicativeLR": lambda o: lr_scheduler.MultiplicativeLR(o, lambda step: 0.9),
    "MultiStepLR": lambda o: lr_scheduler.MultiStepLR(o, [2, 4], 0.5),
    "OneCycleLR": lambda o: lr_scheduler.OneCycleLR(o, _rate(o), total_steps=10, cycle_momentum=_has_momentum(o)),
    "PolynomialLR": lambda o: lr_scheduler.PolynomialLR(o, 8, 2.0),
    "ReduceLROnPlateau": lambda o: lr_scheduler.ReduceLROnPlateau(o, factor=0.5, patience=1, threshold=0.2, eps=0.0),
    "SequentialLR": lambda o: lr_scheduler.SequentialLR(o, _warm_up_and_decay(o), [2]),
}
