"""What only the main process changes passes from one leader to the next, and nothing else does."""

import copy
import json
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn

from outlast.programs.state.stateful_objects import StatefulObjects
from outlast.programs.state.tracking import frames
from outlast.programs.state.tracking.early_changes import EarlyChanges
from outlast.programs.state.tracking.main_values import MAX_BYTES
from outlast.programs.state.tracking.ownership import Comparison, Owner, find_owner
from outlast.programs.state.tracking.records import RecordWriter
from outlast.programs.state.tracking.tracker import StateTracker, TrackedState


@pytest.fixture(autouse=True)
def without_frames(monkeypatch):
    """Keep the groups of a test from tracking each other through its variables."""
    monkeypatch.setattr(frames, "user_frames", lambda _: [])


class Callback:
    def __init__(self) -> None:
        self.best, self.count, self.total, self.is_open, self.extra = 9.0, 0, 0, False, None
        self.history, self.outputs, self.scores, self.sums = [], [], {"best": 0}, torch.zeros(2000)

    def values(self) -> dict[str, Any]:
        return vars(self) | {"sums": self.sums.tolist()}


Update = Callable[[Callback, int, bool], None]
"""A step's update, given the callback, the step and whether this is the main process."""


class Group:
    """The tracker of one group, driven as `StepSequence` drives it."""

    def __init__(
        self,
        trial: Callable[[Callback], None] | None = None,
        has_other_main: bool = False,
        set_up: Callable[[Callback], Any] = id,
    ) -> None:
        self.callback, self.lines = Callback(), list[str]()
        set_up(self.callback)
        self.tracker = StateTracker(StatefulObjects(nn.Linear(1, 1), []), dict, self.lines.append)
        self.tracker.program.scope.follows_code = False
        self.tracker.program.roots["callback"] = self.callback
        if trial:
            self.tracker.early = EarlyChanges()
            with self.tracker.early.observing({"callback": self.callback}, has_other_main):
                trial(self.callback)
        self.tracker.begin()

    def step(self, number: int, update: Update, is_leader: bool, microbatches: Update | None = None) -> None:
        self.tracker.main.set_role(is_leader)
        self.tracker.main.is_asked = True
        if microbatches:
            microbatches(self.callback, number, is_leader)
        self.tracker.main.end_microbatches()
        update(self.callback, number, is_leader)
        self.tracker.main.commit(number, self.tracker.commit(number, is_checkpoint=False))

    def load(self, state: TrackedState, restores: bool = True) -> None:
        self.tracker.loaded = state
        self.tracker.main.on_load(state.main_names, state.hidden_names)
        if restores:
            self.tracker.restore()


def quorum(*groups: Group, has_joiner: bool = False, is_synchronous: bool = True) -> None:
    reports = json.loads(json.dumps([report for group in groups if (report := group.tracker.main.report())]))
    summaries = [group.tracker.summary for group in groups if group.tracker.summary is not None]
    for group in groups:
        group.tracker.receive(reports, has_joiner or len(groups) > 1, is_synchronous)
        group.tracker.compare(summaries if is_synchronous else [])
        group.tracker.summary = None


def train(update: Update, steps: range, leader: Group, *followers: Group, **options: bool) -> None:
    quorum(leader, *followers, **options)
    for number in steps:
        for group in (leader, *followers):
            group.step(number, update, group is leader)
        quorum(leader, *followers, **options)


def plain(update: Update, last_step: int) -> dict[str, Any]:
    callback = Callback()
    for number in range(1, last_step + 1):
        update(callback, number, True)
    return callback.values()


def keep_best(callback: Callback, step: int, is_main: bool) -> None:
    callback.count += 1
    if is_main and step == 5:
        callback.best, callback.scores["best"], callback.extra = 0.5, step, {"weights": [1.0, (2, "b")]}


def keep_history(callback: Callback, step: int, is_main: bool) -> None:
    if is_main:
        callback.history.append(step)
        callback.sums += step


def reset_total(callback: Callback, step: int, is_main: bool) -> None:
    callback.total += step
    callback.outputs.append(step)
    if is_main and step % 3 == 0:
        callback.total = 0
        callback.outputs.clear()


UPDATES = [keep_best, keep_history, reset_total]


@pytest.mark.parametrize("update", UPDATES)
def test_a_new_leader_continues_as_one_main_process_would(update):
    first, second, third = Group(), Group(), Group()
    train(update, range(1, 6), first, second, third)
    train(update, range(6, 8), second, third)
    train(update, range(8, 11), third)
    assert third.callback.values() == plain(update, 10)
    assert first.lines == second.lines == third.lines == []


def test_a_follower_keeps_its_own_values_and_may_lead_again():
    first, second = Group(), Group()
    train(keep_history, range(1, 4), first, second)
    assert second.callback.history == []
    train(keep_history, range(4, 6), second, first)
    train(keep_history, range(6, 8), first, second)
    assert first.callback.values() == plain(keep_history, 7) and first.lines == second.lines == []


@pytest.mark.parametrize("update", UPDATES)
def test_a_followers_state_has_the_main_processs_values(update):
    first, second, restarted = Group(), Group(), Group()
    train(update, range(1, 6), first, second)
    restarted.load(second.tracker.state())
    assert restarted.callback.values() == plain(update, 5)


@pytest.mark.parametrize("update", UPDATES)
def test_a_joiner_gets_what_a_lone_leader_has_changed_while_it_replayed(update):
    first, joiner = Group(), Group()
    train(update, range(1, 3), first)
    joiner.load(first.tracker.state())
    train(update, range(3, 6), first, has_joiner=True)
    for number in range(3, 6):
        joiner.step(number, update, is_leader=False)
    quorum(first, joiner)
    train(update, range(6, 8), joiner)
    assert joiner.callback.values() == plain(update, 7) and joiner.lines == []


def test_a_leader_that_is_lost_before_its_report_leaves_the_last_committed_values_and_a_warning():
    first, second = Group(), Group()
    train(keep_history, range(1, 4), first, second)
    second.step(4, keep_history, is_leader=False)
    train(keep_history, range(5, 6), second)
    assert second.callback.history == [1, 2, 3, 5]
    assert len(second.lines) == 1 and "didn't send its latest callback.history" in second.lines[0]


def test_a_value_that_the_follower_has_changed_since_is_not_replaced():
    first, second = Group(), Group()
    train(reset_total, range(1, 6), first, second)
    second.callback.total += 100
    second.tracker.main.set_role(is_leader=True)
    assert second.callback.total == 115 and second.callback.outputs == [4, 5]
    assert len(second.lines) == 1 and "latest callback.total," in second.lines[0]


def assign_in_step_3(value: Any, in_all: bool = False) -> Update:
    def update(callback: Callback, step: int, is_main: bool) -> None:
        if (is_main or in_all) and step == 3:
            callback.extra = value

    return update


def test_a_follower_knows_that_it_lacks_a_large_value():
    first, second = Group(), Group()
    train(assign_in_step_3(torch.zeros(MAX_BYTES)), range(1, 3), first, second)
    assert not second.tracker.main.lacking
    for steps in (range(3, 4), range(4, 10)):
        train(assign_in_step_3(torch.zeros(MAX_BYTES)), steps, first, second)
        assert second.tracker.main.lacking == first.tracker.main.unsent_names() == ["callback.extra"]
    assert first.lines == second.lines == []


def test_a_follower_does_not_lack_a_large_value_that_all_groups_change():
    first, second = Group(), Group()
    train(assign_in_step_3(torch.zeros(MAX_BYTES), in_all=True), range(1, 4), first, second)
    assert not second.tracker.main.lacking and not first.tracker.main.unsent_names()


@pytest.mark.parametrize("in_all", [False, True])
def test_a_joiner_finds_out_whether_it_has_the_large_value_of_a_lone_leader(in_all):
    update = assign_in_step_3(torch.ones(MAX_BYTES), in_all)
    first, joiner = Group(), Group()
    train(update, range(1, 3), first, has_joiner=True)
    joiner.load(first.tracker.state())
    train(update, range(3, 4), first, has_joiner=True)
    joiner.step(3, update, is_leader=False)
    train(update, range(4, 6), first, joiner)
    assert joiner.tracker.main.lacking == ([] if in_all else ["callback.extra"])


def test_a_value_that_a_joiner_turns_out_to_have_is_no_difference():
    def update(callback: Callback, step: int, is_main: bool) -> None:
        if is_main and step == 1:
            callback.best = 1.0

    first, joiner = Group(), Group()
    train(update, range(1, 3), first)
    joiner.load(first.tracker.state())
    train(update, range(3, 9), first, joiner)
    assert first.lines == joiner.lines == [] and not first.tracker.main.hidden


def test_a_value_that_only_a_full_examination_finds_is_lacking_after_a_restart_too():
    def update(callback: Callback, step: int, is_main: bool) -> None:
        if is_main:
            callback.layer.note = step

    groups = first, second, restarted, other = [Group(lambda callback: None) for _ in range(4)]
    for group in groups:
        group.callback.layer = nn.Identity()
        group.tracker.begin()
    train(update, range(1, 2), first, second)
    assert second.tracker.main.lacking == ["callback.layer.note"] and first.lines == second.lines == []
    for group in (restarted, other):
        group.load(first.tracker.state())
    train(lambda *_: None, range(2, 3), restarted, other)
    assert other.tracker.main.lacking == ["callback.layer.note"]


def test_the_leader_knows_of_changes_that_it_has_yet_to_report():
    first, second = Group(), Group()
    train(keep_best, range(1, 4), first, second)
    first.callback.count += 1  # as the followers do
    assert not first.tracker.main.has_unreported_changes()
    first.callback.best = 0.0
    assert first.tracker.main.has_unreported_changes()


def test_a_value_that_no_checkpoint_holds_is_named_and_causes_no_rollback():
    first, second = Group(), Group()
    train(assign_in_step_3([len]), range(1, 5), first, second)
    assert [*first.tracker.state().expected] == ["callback.extra"]
    assert not second.tracker.main.lacking


def test_only_the_new_items_of_a_growing_list_are_encoded(monkeypatch):
    def update(callback: Callback, step: int, is_main: bool) -> None:
        if is_main:
            callback.history.append({"step": step, "losses": (0.5, [step])})
            if step == 60:
                callback.history[40]["losses"][1].append("edited")

    first, second = Group(), Group()
    train(update, range(1, 34), first, second)
    lengths = []
    write = RecordWriter.write
    monkeypatch.setattr(RecordWriter, "write", lambda self, c: lengths.append(len(c.value)) or write(self, c))
    train(update, range(34, 64), first, second)
    assert lengths == [1] * 26 + [60] + [1] * 3
    second.tracker.main.set_role(is_leader=True)
    assert second.callback.values() == plain(update, 63)


def test_a_flag_and_a_file_stay_with_the_process(tmp_path):
    def update(callback: Callback, step: int, is_main: bool) -> None:
        if is_main and not callback.is_open:
            callback.extra, callback.is_open = (tmp_path / "log").open("a"), True

    first, second = Group(), Group()
    train(update, range(1, 4), first, second)
    first.callback.extra.close()
    second.tracker.main.set_role(is_leader=True)
    assert second.callback.values() == Callback().values() and first.lines == second.lines == []


def test_values_that_all_groups_change_are_not_sent():
    first, second = Group(), Group()
    train(keep_best, range(1, 4), first, second)
    assert first.tracker.main.report()["values"] == {}


def test_a_program_that_never_tests_for_the_main_process_sends_nothing():
    group = Group()
    quorum(group, has_joiner=True)
    group.tracker.main.set_role(is_leader=True)
    group.callback.count += 1
    group.tracker.main.commit(1, is_thorough=True)
    assert group.tracker.main.report() is None


def test_semi_synchronous_groups_keep_what_each_of_them_changes():
    def update(callback: Callback, step: int, is_main: bool) -> None:
        callback.total += step * (1 + is_main) if step > 1 else 1
        keep_history(callback, step, is_main)

    first, second = Group(), Group()
    train(update, range(1, 4), first, second, is_synchronous=False)
    second.tracker.main.set_role(is_leader=True)
    assert (second.callback.total, second.callback.history) == (6, [1, 2, 3])


def keep_latest(callback: Callback, step: int, is_main: bool) -> None:
    callback.count += 1
    if is_main:
        callback.best = 1 / step


@pytest.mark.parametrize("order", ["pause", "restore, then lead", "lead, then restore"])
@pytest.mark.parametrize("has_led", [True, False], ids=["from the leader", "from a follower"])
def test_a_group_that_replays_rounds_leads_with_the_latest_values(order, has_led):
    first, second = Group(), Group()
    train(keep_latest, range(1, 3), first, second, is_synchronous=False)
    returning = first
    if order != "pause":
        returning = Group()
        returning.load(first.tracker.state(), restores=False)
    if has_led:
        train(keep_latest, range(3, 5), second, has_joiner=True, is_synchronous=False)
        second.step(5, keep_latest, is_leader=True)
    else:
        third = Group()
        third.load(first.tracker.state())
        train(keep_latest, range(3, 6), third, second, is_synchronous=False)
        quorum(second, has_joiner=True, is_synchronous=False)

    returning.tracker.main.on_replayed_round()
    quorum(returning, second, is_synchronous=False)
    if order == "restore, then lead":
        returning.tracker.restore()
    returning.tracker.main.set_role(is_leader=True)
    if order == "lead, then restore":
        returning.tracker.restore()
    assert returning.callback.best == 1 / 5 and returning.lines == []
    assert returning.callback.count == 2  # its loop has yet to count the other steps


def test_a_round_in_which_only_the_leader_changes_a_value_sends_it():
    def update(callback: Callback, step: int, is_main: bool) -> None:
        if step == 1:
            callback.best = 100.0
        elif step == 3 and is_main:
            callback.best = 0.5

    first, second = Group(), Group()
    train(update, range(1, 4), first, second, is_synchronous=False)
    second.tracker.main.set_role(is_leader=True)
    assert second.callback.best == 0.5 and first.lines == second.lines == []


@pytest.mark.parametrize("leader_steps", [(), (2,)])
def test_what_only_a_followers_microbatch_changes_is_named(leader_steps):
    def count_bad(callback: Callback, step: int, is_main: bool) -> None:
        callback.total += step in (leader_steps if is_main else (3,))

    first, second = Group(), Group()
    quorum(first, second)
    for number in range(1, 4):
        for group in (first, second):
            group.step(number, keep_best, group is first, count_bad)
        quorum(first, second)
    assert len(second.lines) == 1 and "callback.total differs between groups" in second.lines[0]


def test_a_checkpoint_knows_the_main_processs_names_so_that_a_loss_is_named():
    first, second, restarted = Group(), Group(), Group()
    train(keep_history, range(1, 4), first, second)
    restarted.load(first.tracker.state())
    assert restarted.tracker.main.names() == ["callback.history", "callback.sums"]
    restarted.step(4, keep_history, is_leader=False)
    restarted.tracker.main.set_role(is_leader=True)
    assert len(restarted.lines) == 1 and "didn't send its latest callback.history" in restarted.lines[0]


def test_the_training_state_is_listed_once_for_all_names(monkeypatch):
    group = Group()
    keep_history(group.callback, 1, is_main=True)
    program, calls = group.tracker.program, list[None]()
    changes = {change.name: [change] for change in program.changes()}
    monkeypatch.setattr(program, "_saved", lambda **_: calls.append(None) or {})
    assert len(program.write_apart(changes)) == 2 and len(calls) == 1


def test_repeated_setup_does_not_reset_what_a_leader_has_taken_over():
    first, second = Group(), Group()
    train(keep_best, range(1, 6), first, second)
    second.tracker.main.set_role(is_leader=True)
    with second.tracker.main.kept():
        second.callback.best, second.callback.is_open = 100.0, True
    assert (second.callback.best, second.callback.is_open) == (0.5, True)


def trial(is_main: bool) -> Callable[[Callback], None]:
    def run(callback: Callback) -> None:
        callback.count += 1
        callback.history.append("trial")
        callback.outputs += [] if is_main else ["left over"]

    return run


def test_a_trial_counts_as_the_main_process_has_made_it():
    first, second, restarted = Group(trial(True)), Group(trial(False), True), Group(trial(False), True)
    train(keep_best, range(1, 3), first, second)
    restarted.load(first.tracker.state())
    second.tracker.main.set_role(is_leader=True)
    assert restarted.callback.values() == second.callback.values() == first.callback.values()
    assert first.callback.history == ["trial"] and first.lines == second.lines == []


def test_a_first_leader_that_was_a_follower_in_the_trial_names_what_it_has_changed():
    group = Group(trial(False), has_other_main=True)
    group.tracker.main.set_role(is_leader=True)
    (line,) = group.lines
    assert "wasn't the main process in the sanity check" in line and "callback.outputs" in line


def test_a_state_that_does_not_count_the_trial_keeps_its_effects():
    earlier, restarted = Group(), Group(trial(True))
    trial(True)(earlier.callback)
    earlier.tracker.begin()
    train(keep_history, range(1, 3), earlier)
    restarted.load(earlier.tracker.state())
    assert restarted.callback.values() == earlier.callback.values()


@pytest.mark.parametrize(
    ("known", "in_leader", "in_followers", "expected"),
    [
        (None, "a", ["a", None], Owner.ALL),
        (None, "a", [None, None], Owner.MAIN),
        (None, "a", ["b", "c"], Owner.EACH),
        (None, None, ["b"], Owner.MAIN),
        (None, None, ["b", None], None),
        (Owner.ALL, "a", ["b"], Owner.MAIN),
        (Owner.EACH, None, ["b"], Owner.EACH),
        (Owner.EACH, "a", [None], Owner.MAIN),
        (Owner.MAIN, "a", ["a"], Owner.MAIN),
    ],
)
def test_the_owner_follows_from_who_has_changed_a_value(known, in_leader, in_followers, expected):
    assert find_owner(known, in_leader, in_followers, is_synchronous=True) is expected


def test_what_only_the_first_rank_changes_is_no_difference_between_ranks():
    first = {"best": ("a", "float", True, False), "seen": ("a", "list", True, False)}
    found = Comparison(first_is_main=True).differing([first, {"seen": ("b", "list", True, False)}])
    assert [name for name, *_ in found] == ["seen"]


def averaging(kind: str, is_everywhere: bool = False) -> tuple[Callable[[Callback], None], Update]:
    """Return the setup and the update of an average, which is in a long dictionary or a model."""

    def set_up(callback: Callback) -> None:
        model = nn.ParameterList(torch.zeros(2) for _ in range(300))
        callback.extra = model if kind == "model" else copy.deepcopy(model.state_dict())

    def update(callback: Callback, step: int, is_main: bool) -> None:
        if is_main or is_everywhere:
            for t in callback.extra if kind == "model" else callback.extra.values():
                (t if kind == "dictionary" else t.data).add_(step)

    return set_up, update


@pytest.mark.parametrize("kind", ["dictionary", "data", "model"])
def test_a_new_leader_has_all_tensors_of_an_average(kind):
    set_up, update = averaging(kind)
    first, second = Group(set_up=set_up), Group(set_up=set_up)
    train(update, range(1, 7), first, second)
    assert first.tracker.main.names() == ["callback.extra"]
    second.tracker.main.set_role(is_leader=True)
    average = second.callback.extra.state_dict() if kind == "model" else second.callback.extra
    assert {*torch.cat([*average.values()]).tolist()} == {21.0}


@pytest.mark.parametrize("kind", ["dictionary", "data", "model"])
def test_an_average_that_all_groups_update_is_not_the_main_processs(kind):
    set_up, update = averaging(kind, is_everywhere=True)
    first, second = Group(set_up=set_up), Group(set_up=set_up)
    train(update, range(1, 6), first, second)
    restarted = Group(set_up=set_up)
    restarted.load(first.tracker.state())
    train(update, range(6, 11), first, restarted)
    assert not (first.tracker.main.names() or restarted.tracker.main.names())
