"""One replica group that trains on `outlast.core` alone, by telling the engine what its state and its work are.

    python core_loop.py RUN_DIR LIGHTHOUSE GROUP NUM_GROUPS

`outlast.run` does the same for a user's script, and infers all that this program declares.
"""

import sys
import time
import uuid

import torch
from torch import nn

from outlast.config.settings import Settings, with_values
from outlast.config.timeouts import Timeouts
from outlast.core.checkpoint.state_dict import group_digest
from outlast.core.engine.engine import Engine
from outlast.core.engine.factory import make_coordinator, make_strategy
from outlast.core.engine.step_plan import MicrobatchResult
from outlast.core.engine.workload import Workload, WorkSpec
from outlast.core.events import EventLog
from outlast.core.gradients.float.float_accumulator import FloatAccumulator
from outlast.core.launcher import Launcher
from outlast.core.parallel import Ranks
from outlast.core.replication.lighthouse.heartbeat import Heartbeat

STEPS = 30
MICROBATCHES = 4
SAMPLES = 8
"""The number of samples in a microbatch."""
LEARNING_RATE = 0.05


def build_model():
    """Return the model, with the same initial weights in every group."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1))


def loss_sum(model, number):
    """Return a microbatch's loss. It depends only on the number and the weights, so any group can compute it."""
    x = torch.randn(SAMPLES, 8, generator=torch.Generator().manual_seed(number))
    return (model(x) - x.sum(1, keepdim=True)).square().sum()


class State:
    """The `TrainState`: what a checkpoint holds and a heal copies. With plain SGD, that is only the weights."""

    def __init__(self, model, ranks):
        self.model = model
        self.ranks = ranks

    def tensors(self):
        return {f"model.{name}": p.data for name, p in self.model.named_parameters()}

    def replicated_tensors(self):
        """Return the tensors that all groups must agree on."""
        return self.tensors()

    def export(self, *, for_checkpoint=False):
        return self.tensors(), self.metadata()

    def load(self, stored):
        stored.read_all_into(self.tensors())

    def metadata(self):
        return {}

    def replay_metadata(self):
        return {}

    def load_metadata(self, metadata):
        pass

    def fingerprint(self):
        return {"training.steps": STEPS, "optimizer.lr": LEARNING_RATE, "torch": str(torch.__version__)}

    def digest(self):
        return group_digest(self.tensors(), self.ranks, self.ranks.size)


class Work(Workload):
    """The shape of a step, and the accumulator that adds its gradients in a fixed order."""

    spec = WorkSpec(MICROBATCHES, SAMPLES, is_user_program=False, checkpoint_interval=10, digest_every=0)
    accumulator = None  # replaces the base class's property

    def __init__(self, model, ranks):
        self.accumulator = FloatAccumulator([*model.parameters()], MICROBATCHES, SAMPLES, ranks)

    def learning_rate(self, step):
        return LEARNING_RATE

    def recheck_rate(self):
        """Return the fraction of the microbatches that a second group computes too, to detect faulty hardware."""
        return 0.0


def compute(engine, model, task):
    """Run the forward and backward pass of one microbatch."""
    accumulator = engine.workload.accumulator
    started_at = time.perf_counter()
    number = engine.step * MICROBATCHES + task.index
    with accumulator.computing(slot=task.index):
        loss = loss_sum(model, number)
        (loss * accumulator.scale).backward()  # the accumulator divides by that factor again
    samples = range(number * SAMPLES, (number + 1) * SAMPLES)
    return MicrobatchResult(loss, num_targets=SAMPLES, data_hash=0, samples=samples, started_at=started_at)


def update(engine, optimizer, plan):
    """Apply the mean gradient of a step."""
    accumulator = engine.workload.accumulator
    accumulator.hand_out()  # assigns each `p.grad`
    if not plan.is_replay:  # otherwise its peers have committed the step, and this group only catches up
        grad_norm = accumulator.grad.norm().item()
        engine.emit_commit(plan.totals, LEARNING_RATE, grad_norm, skipped=None, fields=plan.commit_fields)
    optimizer.step()
    accumulator.clear()


def train(config, events):
    ranks = Ranks()
    model = build_model()
    optimizer = torch.optim.SGD(model.parameters(), LEARNING_RATE)
    state, work = State(model, ranks), Work(model, ranks)

    engine = Engine(config, events, ranks, make_coordinator, Launcher())
    engine.attach(state, work, lambda engine: make_strategy(engine, model))
    with engine.coordinator:  # joins the other groups
        engine.resume()  # loads the newest checkpoint, if there is one
        engine.emit_start("core_loop", seq_len=1, num_parameters=work.accumulator.size, total_steps=STEPS)
        for plan in engine:  # one optimizer step
            for task in plan:  # one microbatch that this group must compute
                engine.record(task, compute(engine, model, task))
            if plan.totals is not None:  # the all-reduce's result, unless the step was left to the peers
                update(engine, optimizer, plan)
                engine.advance()
                engine.after_commit()  # writes a checkpoint, if one is due
        engine.finish()
    return model


def main(run_dir, lighthouse, group, num_groups):
    settings = {
        "job.run_dir": run_dir,
        "training.steps": STEPS,
        "training.accumulation": "float",
        "fault_tolerance.enable": True,
        "fault_tolerance.lighthouse": lighthouse,
        "fault_tolerance.replica_id": group,
        "fault_tolerance.min_replica_size": num_groups,
    }
    config = with_values(Settings(), settings)
    # This forks the process's one watchdog, which must happen before torch starts any thread.
    Heartbeat.current = Heartbeat(lighthouse, Timeouts.from_config(config.fault_tolerance), is_sender=True)
    incarnation = uuid.uuid4().hex[:8]
    events = EventLog(run_dir, f"g{group}.{incarnation}", group=group, life=incarnation, rank=0)
    torch.save(train(config, events).state_dict(), f"{run_dir}/model-{group}.pt")


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
