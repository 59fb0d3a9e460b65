"""A simulated replica group with a custom loop, whose updates may depend on state that outlast doesn't track."""

from dataclasses import replace

from outlast.replication.protocol import effects
from outlast.replication.protocol.effects import Failed
from outlast.sim.model import mix
from outlast.sim.process import SimCoroutine
from outlast.sim.replica import SimReplica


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
        w, update, hidden = self.world, self.reduced, self.hidden_state()
        if effect.assignment:
            w.committing(self, effect, self.total, update.skipped)
        yield w.between(0.0, 0.01)
        self.state = mix(update.apply(self.inputs), hidden) if hidden else update.apply(self.inputs)
        yield from self.after_update()
        self.drop_gradients()
        self.step += 1
        update_hash = f"{self.state:x}"
        if not effect.assignment:
            return effects.UpdateApplied(self.unit_s, update_hash=update_hash)
        self.replica.record_update_outcome(update_hash, {})
        if not hidden:  # a corrupt update isn't recorded: only its effect on the peers is checked
            w.has_committed(self, replace(effect, lineage=self.protocol.lineage))
        yield from self.save_if_due()
        self.cache_update(replace(update, after=self.make_snapshot()))
        return effects.UpdateApplied(self.unit_s, self.cached_from)

    def receive_update(self, effect: effects.FetchUpdate) -> SimCoroutine:
        """Fetch a missed update from a peer, together with a hash of the peer's state after applying it."""
        result = yield from super().receive_update(effect)
        return result if isinstance(result, Failed) else replace(result, update_hash=f"{self.reduced.after.state:x}")
