"""LocalSGD and Streaming DiLoCo (arXiv 2501.18512) in plain PyTorch and one process, for `generated_rounds.py`."""

import copy

import torch
from generated_rounds import GROUPS, NUM_BLOCKS, Model, make_optimizer


def fragment_of(name, num_fragments):
    """Return a tensor's fragment. Blocks take turns, and the other tensors go to the first or the last fragment."""
    if name.startswith("blocks."):
        return int(name.split(".")[1]) % NUM_BLOCKS % num_fragments
    return 0 if name.startswith(("first.", "prior")) else num_fragments - 1


def _widened(t):
    return t.detach().to(torch.float32 if t.dtype == torch.bfloat16 else t.dtype, copy=True)


class PlainDiLoCo:
    """Trains the groups one after the other.

    Attributes:
        outer: The outer weights, by name.
        num_learned: The number of microbatches whose updates each fragment has received.
    """

    def __init__(self, program):
        self.program = program
        self.models = [Model(program) for _ in range(GROUPS)]
        self.optimizers = [make_optimizer(model, program) for model in self.models]
        self.parameters = {name for name, p in self.models[0].named_parameters() if p.requires_grad}
        self.outer = {name: _widened(t) for name, t in self._tensors(0).items() if name in self.parameters}
        settings = {"lr": 0.8, "momentum": 0.5, "nesterov": True} if program.method == "diloco" else {"lr": 1.0}
        self.outer_optimizer = torch.optim.SGD(self.outer.values(), **settings)
        self.outer |= {name: b.clone() for name, b in self.models[0].named_buffers()}
        self.unsent = [[0] * program.fragments for _ in range(GROUPS)]
        self.num_learned = [0] * program.fragments

    def _tensors(self, group):
        return dict(self.models[group].named_parameters()) | dict(self.models[group].named_buffers())

    def round(self, fragment, microbatches, weights):
        """Train each group on its microbatches, and exchange a fragment as it was after `weights` unsent ones."""
        names = [name for name in self.outer if fragment_of(name, self.program.fragments) == fragment]
        sent = []
        for group, (numbers, weight) in enumerate(zip(microbatches, weights, strict=True)):
            num_before = weight - self.unsent[group][fragment]
            self._train(group, numbers[:num_before])
            sent.append({name: self._tensors(group)[name].detach().clone() for name in names})
            self._train(group, numbers[num_before:])
            self.unsent[group][fragment] -= weight
        self.num_learned[fragment] += sum(weights)
        if any(weights):
            self._outer_step({name: [each[name] for each in sent] for name in names}, weights)

    def _train(self, group, numbers):
        model, optimizer, size = self.models[group], self.optimizers[group], self.program.microbatches
        for start in range(0, len(numbers), size):
            for number in numbers[start : start + size]:
                (model(number) / size).backward()
            optimizer.step()
            optimizer.zero_grad()
            model.after_update(number)
        self.unsent[group] = [count + len(numbers) for count in self.unsent[group]]

    @torch.no_grad()
    def _outer_step(self, sent, weights):
        updated = []
        for name, values in sent.items():
            outer, pairs = self.outer[name], [(w, value) for w, value in zip(weights, values, strict=True) if w]
            if name in self.parameters:
                start = _widened(outer.to(values[0].dtype))
                changes = [w * (start - value).where(start != value, 0) for w, value in pairs]
                outer.grad = sum(changes) / sum(weights)
            elif not (pairs := [(w, value) for w, value in pairs if not value.equal(outer)]):
                continue
            elif outer.is_floating_point():
                outer.copy_(sum(w * value for w, value in pairs) / sum(w for w, _ in pairs))
            else:
                outer.copy_(max(pairs, key=lambda pair: pair[0])[1])
            updated.append(name)
        self.outer_optimizer.step()
        self.outer_optimizer.zero_grad()
        for group in range(GROUPS):
            for name in updated:
                inner, alpha = self._tensors(group)[name], self.program.alpha if name in self.parameters else 0
                inner.copy_(alpha * _widened(inner) + (1 - alpha) * self.outer[name] if alpha else self.outer[name])

    @torch.no_grad()
    def resume(self):
        """Give all groups the outer weights and the first group's optimizer state, as a checkpoint does."""
        for group in range(GROUPS):
            self.optimizers[group].load_state_dict(copy.deepcopy(self.optimizers[0].state_dict()))
            for name, outer in self.outer.items():
                self._tensors(group)[name].copy_(outer)

    @torch.no_grad()
    def state_dict(self):
        """Return the state of a model that has the outer weights."""
        model = Model(self.program)
        for name, t in (dict(model.named_parameters()) | dict(model.named_buffers())).items():
            t.copy_(self.outer.get(name, t))
        return model.state_dict()
