"""Synthetic event logs, for testing code that reads events."""

import json
import time
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from outlast.core.events import OPEN_ENDED_STEPS, SCRIPT_TRAINER, to_ranges
from outlast.core.replication.protocol.leases import LeaseTable

Event = dict[str, Any]


def write_run(run_dir: Path, events: Iterable[Event]) -> None:
    """Write events as a real run does: one file per incarnation, and one for the launcher."""
    (run_dir / "events").mkdir(parents=True, exist_ok=True)
    for event in events:
        source = f"g{event['group']}.{event['life']}" if "life" in event else "launch.1"
        with (run_dir / "events" / f"{source}.jsonl").open("a") as f:
            f.write(json.dumps(event, separators=(",", ":")) + "\n")


class FakeRun:
    """A synchronous run on a simulated clock. Each microbatch takes 1 s, and the groups compute in parallel."""

    def __init__(self, units: int = 6, steps: int = 8, plain: bool = False, accumulation: str = "exact") -> None:
        self.units, self.steps, self.plain = units, steps, plain
        self.trajectory = {"optimizer.lr": 8e-4, "training.accumulation": accumulation}
        self.events: list[Event] = []
        self.t, self.step, self.keys, self.num_started = 100.0, 0, 0, 0
        self.life: dict[int, str] = {}
        self.held: dict[int, set[int]] = {}
        self.salt = 0.0
        """Added to the losses, to simulate float accumulation in a different order."""

    def emit(self, kind: str, of: int | None = None, **fields: Any) -> None:
        source = {} if of is None else {"group": of, "life": self.life[of], "rank": 0}
        self.events.append({"v": 1, "t": round(self.t, 6), "kind": kind, **source, **fields})

    def name(self, group: int) -> str:
        return f"g{group}:{self.life[group]}"

    def start(self, *groups: int, step: int = 0) -> None:
        for g in groups:
            self.num_started += 1
            self.life[g], self.held[g] = f"life{self.num_started}", set()
            if step:
                self.emit("checkpoint", g, action="load", step=step, path="x", seconds=0.1)
            shape = {"steps": self.steps, "units": self.units, "unit_samples": 4, "seq_len": 8, "parameters": 10}
            self.emit("start", g, pid=self.num_started, step=step, trajectory=dict(self.trajectory), **shape)

    def quorum(self, exchange: bool = True) -> dict[int, set[int]]:
        """Form a quorum of all live groups, and assign the missing microbatches to the least loaded ones."""
        self.keys += 1
        by = {g: set(held) for g, held in sorted(self.held.items())}
        free = sorted(set(range(self.units)) - set().union(*by.values()))
        load = {g: len(by[g]) for g in by}
        for _ in free:
            load[min(load, key=lambda g: load[g])] += 1
        for g in by:
            while len(by[g]) < load[g]:
                by[g].add(free.pop(0))
        names = [self.name(g) for g in by]
        for g in () if self.plain else by:
            key, step = f"k{self.keys}", self.step + 1
            members = {name: [self.step, ""] for name in names}
            self.emit("quorum", g, step=step, key=key, members=members, seconds=0.01)
            assigned, held = to_ranges(by[g] - self.held[g]), to_ranges(self.held[g])
            flags = {"drop": False, "connect": True, "exchange": exchange}
            self.emit("plan", g, step=step, key=key, active=names, units=assigned, held=held, **flags, reason="")
        return by

    def compute(self, by: dict[int, set[int]], at_most: int = 100) -> None:
        """Compute each group's remaining microbatches, up to `at_most` per group."""
        todo = {g: sorted(by[g] - self.held[g])[:at_most] for g in by if g in self.life}
        for i in range(max(map(len, todo.values()))):
            self.t += 1
            for g in (g for g in todo if i < len(todo[g])):
                u, first = todo[g][i], (self.step * self.units + todo[g][i]) * 4
                data = f"data{first}"
                self.emit("unit", g, step=self.step + 1, unit=u, samples=[first, first + 4], hash=data, seconds=1.0)
                self.held[g].add(u)

    def commit(self, by: dict[int, set[int]], only: tuple[int, ...] | None = None) -> None:
        step, size = self.step + 1, self.units * 4
        fields: Event = {"loss": 5.0 / step + self.salt, "lr": 1e-3 / step, "grad_norm": 1.5, "tokens": size * 8}
        fields |= {"samples": [self.step * size, step * size], "units": self.units, "skipped": None, "seconds": 2.0}
        if not self.plain:
            shares = {self.name(g): to_ranges(by[g]) for g in by}
            fields |= {"key": f"k{self.keys}", "by": shares, "lineage": f"lineage{step}{self.salt or ''}"}
        for g in only or [g for g in by if g in self.life]:
            self.emit("commit", g, step=step, **fields)
            self.held[g].clear()
            if step % 2 == 0 and not only:
                self.emit("digest", g, step=step, sha256=f"bits{step}{self.salt or ''}")
        if not only:
            self.step = step

    def run(self, to: int) -> "FakeRun":
        while self.step < to:
            by = self.quorum()
            self.compute(by)
            self.commit(by)
        return self

    def kill(self, group: int, chaos: bool = True) -> None:
        pid = next(e["pid"] for e in self.events if e["kind"] == "start" and e["life"] == self.life[group])
        if chaos:
            self.emit("chaos", action="kill", target=f"g{group}", pid=pid)
        self.emit("died", group=group, pid=pid, code=-9, restart_in=0.0, reason="killed by SIGKILL")
        del self.life[group], self.held[group]

    def retry(self, cause: str = "the exchange failed") -> None:
        for g in self.life:
            held = to_ranges(self.held[g])
            self.emit("retry", g, step=self.step + 1, cause=cause, held=held, seconds=1.0)

    def join(self, group: int, seconds: float) -> None:
        """Start a new incarnation that heals while the other groups wait."""
        if self.step:
            self.quorum(exchange=False)
        self.start(group)
        self.t += seconds
        if self.step:
            healed = {"step": self.step, "from_step": 0, "donors": {"g0:life1": 9}, "bytes": 9}
            self.emit("heal", group, **healed, seconds=seconds)

    def end(self) -> list[Event]:
        for g in list(self.life):
            self.emit("exit", g, code=0, step=self.step, reason="finished")
        return self.events


class FakeRounds(FakeRun):
    """A semi-synchronous run with 3 microbatches per global batch, 1 per inner step, and 2 inner steps per round.

    Two fragments alternate. Each is captured before the last inner step of its round.
    """

    def __init__(self, steps: int = 12, plain: bool = False) -> None:
        super().__init__(units=1, steps=steps, plain=plain)
        settings = {"semi_sync_method": "diloco", "num_fragments": 2, "sync_steps": 4, "fragment_sync_delay": 1}
        self.trajectory |= {f"fault_tolerance.{key}": value for key, value in settings.items()}
        self.trajectory["training.global_batch_size"] = 12
        self.work = LeaseTable(total=3 * steps, microbatches_per_step=1, groups=3, round_steps=2, closing=2)
        self.round, self.lineage = 0, "0" * 16
        self.unsent_tokens: defaultdict[str, list[int]] = defaultdict(lambda: [0, 0])
        """The tokens that each incarnation has trained on since it last sent each fragment."""
        self.sent: dict[int, int] = {}
        """The weight of each group's contribution to the current round."""

    def capture(self, group: int) -> None:
        """Capture a group's update of the round's fragment."""
        fragment = self.round % 2
        self.sent[group] = self.unsent_tokens[self.life[group]][fragment]
        where = {"step": self.step + 1, "round": self.round + 1, "fragment": fragment}
        self.emit("fragment", group, **where, tokens=self.sent[group], finite=True)

    def train(self, steps: int = 2) -> None:
        """Run each group's inner steps on its leased work units."""
        self.keys += 1
        self.leases = self.work.assign({}, [self.name(g) for g in self.life])
        for i in range(steps):
            self.t += 1
            for g in self.life:
                places = sorted(self.leases[self.name(g)])
                if i == len(places) - 1:
                    self.capture(g)
                if i >= len(places):
                    continue
                first = self.work.microbatches_at([places[i]])[0] * 4
                data = {"tokens": 32, "hash": f"{first + 1:012x}"}
                self.emit("unit", g, step=self.step + 1, unit=0, samples=[first, first + 4], **data, seconds=1.0)
                self.held[g].add(places[i])
                self.unsent_tokens[self.life[g]] = [tokens + 32 for tokens in self.unsent_tokens[self.life[g]]]
        for g in (g for g in self.life if not self.leases[self.name(g)]):
            self.capture(g)

    def retry_round(self) -> None:
        """Simulate a failed all-reduce, after which the survivors capture the fragment again."""
        self.retry()
        self.keys += 1
        self.leases = {self.name(g): frozenset(self.held[g]) for g in self.life}
        for g in self.life:
            self.capture(g)

    def commit_round(self, only: tuple[int, ...] | None = None) -> None:
        """Commit the round in all groups, or `only` in some groups whose commit the run then abandons."""
        fragment = self.round % 2
        done = {name: self.work.microbatches_at(sorted(places)) for name, places in self.leases.items()}
        work = sorted(unit for units in done.values() for unit in units)
        after = self.work.commit(frozenset().union(*self.leases.values()))
        step = self.steps if after.done else min(after.committed // 3, self.steps - 1)
        weights = {self.name(g): self.sent[g] for g in self.life}
        fields: Event = {"step": step, "round": self.round + 1, "fragment": fragment, "lr": 1e-3, "seconds": 2.0}
        fields |= {"loss": 5.0 / (self.round + 1) if work else None, "tokens": 32 * len(work), "work": to_ranges(work)}
        fields |= {"data": f"{sum(unit * 4 + 1 for unit in work):012x}", "outer": f"mean{self.keys}"}
        if self.plain:
            fields |= {"by": {"": to_ranges(work)}, "weights": {"": self.sent[0]}}
        else:
            fields |= {"by": {name: to_ranges(units) for name, units in done.items()}, "weights": weights}
            fields |= {"key": f"k{self.keys}", "lineage": f"line{self.keys}", "previous": self.lineage}
            fields |= {"sent_bytes": 20_000, "received_bytes": 20_000, "steps_seconds": 1.5}
        for g in only or tuple(self.life):
            self.emit("commit", g, **fields)
            self.emit("digest", g, step=step, sha256=f"bits{self.keys}")
        if only:
            return
        for g in self.life:
            self.unsent_tokens[self.life[g]][fragment] -= self.sent[g]
            self.held[g].clear()
        self.work, self.round, self.step, self.lineage = after, self.round + 1, step, f"line{self.keys}"

    def run(self, to: int = 100) -> "FakeRounds":
        """Run until `to` rounds are committed or the run is finished."""
        while self.round < to and not self.work.done:
            self.train()
            self.commit_round()
        return self


class FakeLoop(FakeRun):
    """A launched script with its own loops, of ten epochs with ten steps of 1 s. It began `age_s` seconds ago."""

    def __init__(self, age_s: float = 0.0, num_started: int = 0) -> None:
        super().__init__(units=1, steps=OPEN_ENDED_STEPS, plain=True)
        self.t = self.committed_at = time.time() - age_s
        self.num_started = num_started
        self.num_written = 0
        self.emit("launch", host="first")

    def resume(self, step: int = 0, host: str = "first") -> "FakeLoop":
        self.step = step
        self.start(0, step=step)
        self.events[-1] |= {"trainer": SCRIPT_TRAINER, "host": host}
        self.committed_at = self.t
        return self

    def train(self, to: int, loss: float | None = None, validation_s: float = 0.0) -> "FakeLoop":
        for self.step in range(self.step + 1, to + 1):  # noqa: B020
            self.t += 1
            fields: Event = {"loss": 5.0 / self.step if loss is None else loss, "lr": 0.01, "grad_norm": None}
            fields |= {"tokens": 1, "samples": [self.step - 1, self.step], "units": 1, "skipped": None}
            fields |= {"expected_steps": 100, "left_s": 100 - self.step, "epoch": (self.step + 9) // 10, "epochs": 10}
            self.emit("commit", 0, step=self.step, seconds=self.t - self.committed_at, **fields)
            self.committed_at = self.t
            if self.step % 10 == 0:
                self.t += validation_s
        return self

    def fail(self, error: str) -> "FakeLoop":
        self.emit("exit", 0, code=1, step=self.step, reason=error)
        self.emit("died", group=0, pid=self.num_started, code=1, restart_in=None, reason=error)
        self.emit("end", code=1, reason=f"the group keeps failing: {error}")
        return self

    def write(self, run_dir: Path) -> Path:
        """Append the events that haven't been written yet."""
        write_run(run_dir, self.events[self.num_written :])
        self.num_written = len(self.events)
        return run_dir


def killed_rounds() -> list[Event]:
    """Return the events of three groups. g2 is killed one step into round 4, and heals for round 5."""
    run = FakeRounds()
    run.start(0, 1, 2)
    run.run(to=3)
    run.train(steps=1)
    run.kill(2)
    run.retry_round()
    run.commit_round()
    run.join(2, seconds=1.0)
    return run.run().end()


def killed_run() -> list[Event]:
    """Return the events of three groups and 8 steps of 2 s. g2 is killed one microbatch into step 4, and heals."""
    run = FakeRun()
    run.start(0, 1, 2)
    run.run(to=3)  # at 106 s
    by = run.quorum()
    run.compute(by, at_most=1)
    run.kill(2)  # at 107 s
    run.compute(by)
    run.t = 109.5
    run.retry()
    run.t = 110.0
    by = run.quorum()
    run.compute(by)
    run.commit(by)  # at 111 s
    run.join(2, seconds=1.0)
    return run.run(to=8).end()  # at 120 s


def plain_run() -> list[Event]:
    run = FakeRun(plain=True)
    run.start(0)
    return run.run(to=8).end()


def with_trainer(events: list[Event], trainer: str) -> list[Event]:
    """Return the events with the `trainer` field set in each `start` event."""
    return [event | {"trainer": trainer} if event["kind"] == "start" else event for event in events]


def pick(events: list[Event], kind: str, n: int = 0, **fields: Any) -> Event:
    """Return the n-th event of a kind that has the given field values."""
    return [e for e in events if e["kind"] == kind and fields.items() <= e.items()][n]
