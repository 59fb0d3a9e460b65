"""Gradients that a script accumulates over several steps, as in `if step % 4 == 0: optimizer.step()`."""

import weakref
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import get_gradient_edge
from torch.distributed.tensor import DTensor
from torch.optim.optimizer import register_optimizer_step_post_hook

from outlast.core.checkpoint.serialization import memory_of
from outlast.core.parallel.shards import full_tensor, local
from outlast.programs.state.stateful_objects import StatefulObjects


class UnappliedGradients:
    """Carries gradients over to the next step if the script has neither applied nor cleared them.

    That includes a gradient that is made after the optimizer's step, as by the backward pass of a penalty. All other
    gradients are cleared after a step, whether or not the script calls `zero_grad`. One that the script left as zeros,
    by `zero_grad(set_to_none=False)`, is zero instead of None in later steps that don't produce it.

    Where a gradient is withheld from the script, `p.grad` is a placeholder filled with -0.0. Adding to it is exact, and
    its sign reveals `p.grad.data.zero_()`, which no version counter does.

    Args:
        watches_top: Whether to also detect a script that zeroes the previous step's applied gradients at the top of the
            loop body.
    """

    _outlast_label = "UnappliedGradients"

    def __init__(self, watches_top: bool) -> None:
        self._watches_top = watches_top
        self._applied: list[str] = []
        """The parameters whose gradient the last optimizer step used, and that weren't zeroed afterwards."""
        self._placeholders: list[tuple[str, Tensor, Tensor, int]] = []
        self._uncleared: list[str] = []
        """Those of `_applied` that the script hasn't cleared before the microbatch loop either."""
        self._has_cleared = self._has_warned = False
        self._grads: dict[str, Tensor] = {}
        self._zeroed: list[str] = []
        self.stepped: list[torch.optim.Optimizer] = []
        """The optimizers that have stepped since the last microbatch loop."""
        self.keeps_late_gradients = True
        """Whether to keep those that are made after an optimizer's step."""
        self._used: dict[Tensor, tuple[weakref.ref[Tensor], int] | None] = {}
        """For each parameter of those optimizers, its gradient and that one's version after the step."""
        self.is_watching = False
        """Whether gradients must stay in `p.grad` during the current microbatch, for `watching_clears`."""

    def state_dict(self) -> dict[str, Tensor | bool | None]:
        """Return the gradients kept for the next step, by parameter name.

        The value None stands for zeros, and True for a gradient that the optimizer used and the script didn't clear.
        """
        return {**self._grads, **dict.fromkeys(self._zeroed), **dict.fromkeys(self._applied, True)}

    def load_state_dict(self, grads: Mapping[str, Tensor | bool | None]) -> None:
        """Restore the carried-over gradients from a checkpoint or a peer."""
        self._grads = {name: grad.clone() for name, grad in grads.items() if isinstance(grad, Tensor)}
        self._applied = [name for name, grad in grads.items() if grad is True]
        self._zeroed = [name for name, grad in grads.items() if grad is None]

    def watch(self) -> Callable[[], None]:
        """Record which optimizers step, until the returned function is called."""

        def record(optimizer: torch.optim.Optimizer, *_: Any) -> None:
            self.stepped.append(optimizer)
            if self.keeps_late_gradients:
                self._note_used([p for group in optimizer.param_groups for p in group["params"]])

        return register_optimizer_step_post_hook(record).remove

    def _note_used(self, params: list[Tensor]) -> None:
        """Remember the gradients with which an optimizer has stepped."""
        if earlier := [p for p, used in self._used.items() if used and p.grad is not None and used[0]() is p.grad]:
            storages = {_storage(p.grad) for p in params}  # views share a version, which this step may have advanced
            params = [*params, *(p for p in earlier if _storage(p.grad) in storages)]
        for p in params:
            self._used[p] = None if p.grad is None else (weakref.ref(p.grad), p.grad._version)

    def assign(self, objects: StatefulObjects, zeros_like: Callable[[Tensor], Tensor]) -> None:
        """Set `p.grad` to the carried-over gradients at the start of a step, where the script may still clear them.

        A gradient that was applied but not cleared gets a placeholder of zeros.
        """
        self.assign_kept(objects)
        params = objects.parameters() if self._applied else {}
        self._placeholders = []
        for name, p in ((name, params[name]) for name in self._applied if name in params):
            p.grad = zeros_like(p).fill_(-0.0)
            self._placeholders.append((name, p, p.grad, p.grad._version))

    def assign_kept(self, objects: StatefulObjects) -> None:
        """Set `p.grad` to the gradients that `collect` has kept."""
        params = objects.parameters() if self._grads else {}
        for name, grad in self._grads.items():
            p = params[name]
            p.grad = grad.to(p.device, copy=True) if grad.is_sparse else torch.empty_like(p).copy_(grad)

    def remove_placeholders(self) -> bool:
        """Remove the zero gradients that `assign` put in place of applied ones, unless the script wrote to them.

        Returns:
            Whether to warn: True, once, if a script that clears gradients in other steps has left these untouched.
        """
        placeholders, self._placeholders = self._placeholders, []
        self._uncleared = []
        for name, p, grad, version in placeholders:
            if p.grad is grad and grad._version == version and (isinstance(grad, DTensor) or not _is_zeroed(grad)):
                p.grad = None
                self._uncleared.append(name)
        is_untouched = 0 < len(self._uncleared) == len(placeholders)
        self._has_cleared |= bool(placeholders) and not is_untouched
        should_warn = is_untouched and self._has_cleared and not self._has_warned
        self._has_warned |= should_warn
        return should_warn

    @contextmanager
    def watching_clears(self, params: Mapping[str, Tensor]) -> Iterator[dict[str, bool]]:
        """Context manager for a microbatch that may clear earlier steps' gradients, around any of its backward passes.

        It gives a dictionary that receives the names of those parameters, with True for zeros and False for None.
        """
        names = [n for n in (*self._grads, *self._uncleared) if n in params and not isinstance(params[n], DTensor)]
        cleared = dict[str, bool]()
        placeholders = dict[str, Tensor]()
        seen = dict[str, tuple[Tensor | None, bool]]()

        def remember(name: str, p: Tensor) -> None:
            seen[name] = p.grad, _is_zeroed(p.grad)

        def compare(name: str, *_: Any) -> None:
            p = params[name]
            grad, was_zeroed = seen.pop(name, (p.grad, True))
            if p.grad is not grad or (not was_zeroed and _is_zeroed(grad)):
                cleared[name] = p.grad is not None
            if placeholders.pop(name, None) is p.grad and p.grad is not None and not p.grad.any():
                p.grad = None  # a recheck has no placeholders, and must compute the same bits

        for name in names:
            params[name].grad = placeholders[name] = torch.full_like(params[name], -0.0)
            seen[name] = placeholders[name], False
        nodes = {n: get_gradient_edge(params[n]).node for n in names if params[n].requires_grad}  # keeps them alive
        with ExitStack() as stack:
            for name, node in nodes.items():
                stack.callback(node.register_prehook(partial(compare, name)).remove)
                if name in self._grads:
                    stack.callback(params[name].register_post_accumulate_grad_hook(partial(remember, name)).remove)
            self.is_watching = bool(names)
            yield cleared
        self.is_watching = False
        for name in names:
            compare(name)
            if name not in self._grads and params[name].grad is not None:  # peers needn't know
                cleared.pop(name, None)

    def maybe_zeroed(self, objects: StatefulObjects, watched: Collection[str]) -> list[str]:
        """Return the parameters without a gradient that a microbatch may have zeroed unseen by `watching_clears`."""
        names = [name for name in self._uncleared if name not in watched]
        params = objects.parameters() if names else {}
        return [name for name in names if name in params and params[name].requires_grad and params[name].grad is None]

    def begin_update(self, objects: StatefulObjects, is_skipped: bool) -> None:
        """Prepare for the script's optimizer step by resetting the list of optimizers that have stepped.

        A missing gradient becomes zeros if the script had left it so with `zero_grad(set_to_none=False)`.
        """
        self.stepped.clear()
        self._used = {}
        params = objects.parameters() if self._zeroed and not is_skipped else {}
        for p in (params[name] for name in self._zeroed if name in params):
            if p.grad is None:
                p.grad = torch.zeros_like(p)

    def collect(self, objects: StatefulObjects, is_skipped: bool) -> None:
        """Save, at the end of a step, the gradients that no optimizer has applied, for the next step."""
        idle = [optimizer for optimizer in objects.optimizers if optimizer not in self.stepped]
        waiting = parameter_ids(idle) - parameter_ids(self.stepped) if idle else set[int]()
        zeroed = parameter_ids([o for o in objects.optimizers if o not in idle and _has_only_zeros(o)])
        waiting |= self._late_gradients() - zeroed
        stepped = [o for o in objects.optimizers if o not in idle and self._watches_top]
        applied = {id(p) for o in stepped for g in o.param_groups for p in g["params"] if _is_dense(p.grad)}
        applied -= zeroed | waiting
        params = objects.parameters() if waiting or zeroed or applied else {}
        if not is_skipped:
            self._has_cleared |= bool(stepped) and not applied
            self._uncleared = self._applied = [n for n, p in params.items() if id(p) in applied]
            self._zeroed = [n for n, p in params.items() if id(p) in zeroed and _is_dense(p.grad)]
        self._grads = {n: p.grad.detach().clone() for n, p in params.items() if id(p) in waiting and p.grad is not None}

    def _late_gradients(self) -> set[int]:
        """Return the ids of the parameters whose gradient was made or changed after their optimizer's step."""
        found = set[int]()
        for p, used in self._used.items():
            grad = p.grad
            if grad is not None and not (used and used[0]() is grad and used[1] == grad._version):
                found.add(id(p))
        self._used = {}
        return found


def parameter_ids(optimizers: Collection[torch.optim.Optimizer]) -> set[int]:
    """Return the `id` of each parameter of some optimizers."""
    return {id(p) for optimizer in optimizers for group in optimizer.param_groups for p in group["params"]}


def _is_dense(grad: Tensor | None) -> bool:
    return grad is not None and grad.layout == torch.strided


def _storage(grad: Tensor | None) -> int:
    """Return a number that is equal for gradients in one buffer."""
    return memory_of(local(grad))[0] if grad is not None and _is_dense(grad) else id(grad)


def _is_zeroed(grad: Tensor | None) -> bool:
    """Return whether a gradient is all zeros, and not a placeholder's negative ones."""
    return grad is not None and not ((dense := grad.to_dense()).real.flatten()[:1].signbit().any() or dense.any())


def _has_only_zeros(optimizer: torch.optim.Optimizer) -> bool:
    grads = [p.grad for group in optimizer.param_groups for p in group["params"] if _is_dense(p.grad)]
    return bool(grads) and not any(full_tensor(grad.abs().sum()) for grad in grads)
