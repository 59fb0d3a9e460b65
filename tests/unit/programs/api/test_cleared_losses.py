"""`step.loss` is the loss whose gradient the step applies."""

import pytest
import torch

import outlast
from outlast.programs.api.microbatches.plain_backward import BackwardWatcher
from outlast.programs.api.state.loop_state import CustomLoopState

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


def test_a_stored_run_that_has_counted_cleared_passes_keeps_counting_them(tmp_path, monkeypatch):
    current_metadata = CustomLoopState.metadata

    def released_metadata(state):
        return {key: value for key, value in current_metadata(state).items() if key != "omits_cleared_losses"}

    with monkeypatch.context() as release:  # act as 0.3.0 did
        release.setattr(BackwardWatcher, "_has_cleared_gradients", lambda watcher: False)
        release.setattr(CustomLoopState, "metadata", released_metadata)
        train(tmp_path, "to None", steps=2)
    for steps in (4, 6):  # the second resume loads a checkpoint of this release
        for loss, attack, trained in train(tmp_path, "to None", steps=steps, allow_change=["steps"]):
            assert loss == pytest.approx(attack + trained)
