"""The search for the objects that a stream or a script refers to."""

import torch

from outlast.programs.data.streams.hidden_state import reachable


def test_a_path_does_not_print_the_parameter_that_is_its_key() -> None:
    state = {torch.nn.Parameter(torch.ones(3)): [], "name": []}
    assert [path for path, _ in reachable(state)] == ["0", "0.tensor", "0.name"]
