"""The pieces of state that a generated script changes: those of `parity.hidden_state`, and PyTorch's own."""

import re
from dataclasses import dataclass
from textwrap import indent

from parity.hidden_state import KINDS, Kind

_PARAMETER = "torch.nn.Parameter(torch.zeros(1))"
_ON_EVERY_OWNER = {
    "int": KINDS["int"],
    "list": Kind("[]", "@.append(number + 1)", "[*@]"),
    "read list": Kind("[]", "@.append(number + 1); perturb(sum(@))", "[*@]"),
}
_ON_SOME_OWNERS = {
    "deque": Kind("collections.deque(maxlen=7)", "@.append(number + 1)", "[*@]"),
    "read deque": Kind("collections.deque(maxlen=2)", "@.append(number + 1); perturb(@[0])", "[*@]"),
    "read counter": Kind("0", "@ += 1; perturb(@)", "@"),
    "tensor": KINDS["tensor"],
}
_ON_THE_MODEL = KINDS | {
    "large tensor": Kind("torch.zeros(4_400_000)", "@[1] += 1", "@[1]"),
    "frozen parameter": Kind("torch.nn.Parameter(torch.zeros(1), False)", "@.add_(0.5)", "@"),
    "trained parameter": Kind(_PARAMETER, "@.detach().add_(0.5)", "@"),
    "persistent buffer": Kind("torch.nn.Buffer(torch.zeros(1))", "@.add_(0.5)", "@"),
    "replaced buffer": Kind("torch.nn.Buffer(torch.zeros(1))", "@ = @ + 0.5", "@"),
    "non-persistent buffer": Kind("torch.nn.Buffer(torch.zeros(1), persistent=False)", "@.add_(0.5)", "@"),
    "requires_grad": Kind(_PARAMETER, "@.requires_grad = not @.requires_grad", "@.requires_grad"),
    "train mode": Kind("torch.nn.Dropout()", "@.train(not @.training)", "@.training"),
    "learning rate": Kind(_PARAMETER, "group_of(@)['lr'] *= 0.75", "group_of(@)['lr']"),
    "optimizer state": Kind(_PARAMETER, "momentum_of(@).add_(0.5)", "momentum_of(@)"),
    "scheduler": Kind(_PARAMETER, "scheduler.step()", "[scheduler.last_epoch, group_of(@)['lr']]"),
    "summed metric": Kind("torchmetrics.SumMetric()", "@.update(number + 1.0)", "@.compute()"),
    "called metric": Kind("torchmetrics.MeanMetric()", "perturb(@(number + 1.0))", "@.compute()"),
    "metric with a history": Kind(
        "torchmetrics.wrappers.MinMaxMetric(torchmetrics.MeanMetric())",
        "perturb(@(9.0 / (number + 1))['max'])",
        "[*@.compute().values()]",
    ),
}
_ALIASES = {
    "learning rate": r"\blr\b|param_groups",
    "optimizer state": "optimizer's state|optimizer.state|momentum_buffer",
    "scheduler": r"\bscheduler\b",
}
"""Patterns for the states that have no variable of their own."""
_VARIABLES = {
    "model": "model.{}",
    "layer": "model.layer.{}",
    "item": "model.{}['values']",
    "callback": "callback.{}",
    "trainer": "trainer.{}",
    "helper": "helper.{}",
    "class": "Helper.{}",
    "global": "{}",
    "closure": "{}",
}
"""How a script refers to the state, for each owner."""
_FUNCTIONS = """\
def change_{name}(number, perturb):
    {declaration}
    {change}
def value_of_{name}():
    return {value}
"""


@dataclass(frozen=True)
class State:
    """One variable of a script.

    Attributes:
        label: The name of its kind.
        owner: What holds it, such as "model" or "closure".
        kind: Its source text. Whatever its change passes to `perturb` goes into the loss and the logs.
    """

    label: str
    owner: str
    kind: Kind

    @property
    def id(self) -> str:
        """Its part of a test's id."""
        return re.sub(r"\W+", "_", f"{self.label} in {self.owner}")

    @property
    def is_read(self) -> bool:
        """Whether the code that changes the state also uses its value."""
        return "perturb" in self.kind.change

    @property
    def is_copyable(self) -> bool:
        """Whether outlast can keep a copy of the state from one batch to the next."""
        return self.kind.is_restorable and not self.label.startswith("large")

    @property
    def is_collected(self) -> bool:
        """Whether the state is a list or a deque that is only appended to."""
        return self.label in ("list", "deque")

    @property
    def is_optimized(self) -> bool:
        """Whether the state is a parameter that the optimizer trains, or what the optimizer keeps for one."""
        return self.kind.initial == _PARAMETER

    @property
    def is_in_model(self) -> bool:
        """Whether the state must exist before the optimizer does."""
        return self.owner in ("model", "layer", "item")

    def is_named_in(self, message: str) -> bool:
        """Return whether a message of outlast names the state."""
        return bool(re.search(_ALIASES.get(self.label, rf"\b{self.id}\b"), message))

    def source(self) -> str:
        """Return the statements that create the state, and the functions `change_ID` and `value_of_ID`."""
        name, variable = self.id, _VARIABLES[self.owner].format(self.id)
        creation = f"{variable} = {self.kind.initial}\n"
        if self.owner == "item":
            creation = f"model.{name} = {{}}\n{creation}"
        source = creation + _FUNCTIONS.format(
            name=name,
            declaration={"global": f"global {name}", "closure": f"nonlocal {name}"}.get(self.owner, "pass"),
            change=self.kind.change.replace("@", variable),
            value=self.kind.value.replace("@", variable),
        )
        if self.owner != "closure":
            return source
        functions = f"change_{name}, value_of_{name}"
        return f"def enclose():\n{indent(source, '    ')}    return {functions}\n{functions} = enclose()\n"


def _all_states() -> dict[str, State]:
    states = [State(label, "model", kind) for label, kind in _ON_THE_MODEL.items()]
    states += [State(label, owner, kind) for label, kind in _ON_EVERY_OWNER.items() for owner in _VARIABLES]
    states += [State(label, owner, kind) for label, kind in _ON_SOME_OWNERS.items() for owner in ("model", "helper")]
    return {state.id: state for state in states}


STATES = _all_states()
