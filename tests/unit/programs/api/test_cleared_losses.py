"""`step.loss` is the loss whose gradient the step applies."""

import pytest
import torch

import outlast

CLEARS = {
    "to None": lambda optimizer: optimizer.zero_grad(),
    "to zeros": lambda optimizer: optimizer.zero_grad(set_to_none=False),
    "not at all": lambda optimizer: None,
}


def train(run_dir, clears, steps=3, **options):
    """Train with two backward passes per microbatch. Return each step's loss, and the losses of its passes."""
    torch.manual_seed(0)
    model, x = torch.nn.Linear(4, 1), torch.randn(8, 4)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    losses = []
    with outlast.run(run_dir, model, optimizer, steps=steps, **options) as run:
        for step in run:
            with torch.no_grad():
                attack, trained = (model(inputs).square().mean().item() for inputs in (3 * x, x))
            for _ in step:
                model(3 * x).square().mean().backward()
                CLEARS[clears](optimizer)
                model(x).square().mean().backward()
            if run.is_leader:  # not while a resume checks the data
                losses.append((step.loss, attack, trained))
            optimizer.step()
            optimizer.zero_grad()
    assert losses
    return losses


@pytest.mark.parametrize("options", [{"exact": True}, {"exact": False}, {"accumulate_in_backward": True}], ids=str)
@pytest.mark.parametrize("clears", CLEARS)
def test_a_backward_pass_counts_unless_its_gradients_are_cleared(tmp_path, clears, options):
    for loss, attack, trained in train(tmp_path, clears, **options):
        assert loss == pytest.approx(attack + trained if clears == "not at all" else trained)
