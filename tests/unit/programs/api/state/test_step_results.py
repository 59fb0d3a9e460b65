"""The results that a script sees of steps which this process hasn't computed in full."""

import json
import math

import torch

import outlast
from outlast.programs.api.state.step_results import MAX_BYTES, RecentResults, StepResult, find_result


def test_a_peer_gets_the_newest_results_that_fit():
    results, large = RecentResults(), StepResult(0.1, 3, math.inf, {"0": "A" * (MAX_BYTES // 2)}, 1)
    for step in (1, 2, 3):
        results.add(step, large)
    metadata = json.loads(json.dumps(results.metadata(), allow_nan=False))
    assert [find_result(metadata, step) for step in (1, 2, 3, 4)] == [None, large, large, None]


def test_the_step_that_checks_the_data_has_values_for_all_microbatches(tmp_path):
    def train():
        torch.manual_seed(0)
        model = torch.nn.Linear(1, 1)
        with outlast.run(tmp_path, model, steps=1, microbatches=10) as run:
            for step in run:
                for microbatch in step:
                    model.weight.sum().backward()
                    microbatch.values["count"] = 1
                yield sum(values["count"] for values in step.values), step.weight

    assert [*train(), *train()] == [(10, 10), (10, 10)]
