"""A step reads the extra entries of `state_dict()` that can change, and digests, checkpoints and heals cover all."""

import torch
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from outlast.programs.state.adaptation import adapt
from outlast.programs.state.export_restore import restore_state
from outlast.programs.state.stateful_objects import StatefulObjects
from tests.unit.programs.state.test_extra_state import exported, make_model


def test_a_state_is_loaded_into_other_wrappers() -> None:
    model = make_model()
    model[0] = checkpoint_wrapper(model[0])
    model[1] = torch.compile(model[1])
    for donor, joiner in ((model, make_model()), (make_model(), model)):
        objects, stored = StatefulObjects(joiner, []), exported(StatefulObjects(donor, []))
        assert not [name for name in stored.layout() if "scales" in name]
        restore_state(objects, adapt(objects, stored, {}))
