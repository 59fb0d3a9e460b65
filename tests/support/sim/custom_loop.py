"""A simulated replica group with a custom loop, whose updates may depend on state that outlast doesn't track.

In a custom loop, the user's code applies each update. Two groups can therefore get different weights from the same
gradient, for example if a restart has reset a counter in one of them. To detect that, each group adds a hash of its
update's outcome to its lineage. This module simulates such a group, and a test overrides `hidden_state` to make one
diverge.

As everywhere in the simulator, one integer stands for the weights, and a coroutine yields a number of seconds to let
that much time pass.
"""

from dataclasses import replace

from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol.effects import Failed
from sim.model import CachedUpdate, mix
from sim.process import SimCoroutine
from sim.replica import SimReplica


class CustomLoopReplica(SimReplica):
    """A simulated replica group whose weight updates are made by a user's own training loop."""

    custom_loop = True

    def hidden_state(self) -> int:
        """Return a number that stands for script state which affects updates but which outlast doesn't know, or 0."""
        return 0

    def after_update(self) -> SimCoroutine:
        """Run the script's code between the optimizer's step and the commit."""
        yield from ()

    def update(self, effect: effects.ApplyUpdate) -> SimCoroutine:
        """Apply a step's update to the simulated weights, and add the result's hash to the commit history."""
        update = self.reduced
        hidden_state = self.hidden_state()
        is_replay = not effect.assignment
        if is_replay:  # the protocol compares the hash with that of the peer which has sent the update
            update_hash = yield from self._run_script_update(update, hidden_state)
            return effects.UpdateApplied(self.microbatch_s, update_hash=update_hash)

        self.world.committing(self, effect, self.total, update.skipped)  # checks the sum of the gradients
        update_hash = yield from self._run_script_update(update, hidden_state)
        self.replica.record_update_outcome(update_hash, {})
        if not hidden_state:  # a corrupt update isn't recorded: only its effect on the peers is checked
            self.world.has_committed(self, replace(effect, lineage=self.protocol.lineage))
        yield from self.save_if_due()
        self.cache_update(replace(update, after=self.make_snapshot()))
        return effects.UpdateApplied(self.microbatch_s, self.cached_from)

    def _run_script_update(self, update: CachedUpdate, hidden_state: int) -> SimCoroutine:
        """Simulate the script from `optimizer.step()` to the end of the step, and return a hash of the new weights."""
        yield self.world.between(0.0, 0.01)
        self.state = update.apply(self.inputs)
        if hidden_state:
            self.state = mix(self.state, hidden_state)
        yield from self.after_update()
        self.drop_gradients()
        self.step += 1
        return f"{self.state:x}"

    def receive_update(self, effect: effects.FetchUpdate) -> SimCoroutine:
        """Fetch a missed update from a peer, together with a hash of the peer's state after applying it."""
        result = yield from super().receive_update(effect)
        return result if isinstance(result, Failed) else replace(result, update_hash=f"{self.reduced.after.state:x}")
