"""Parsing and evaluation of fault-injection schedules."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from outlast.errors import ConfigError
from outlast.launch import chaos_schedule
from outlast.launch.chaos_schedule import Action, AtStep, AtTime, Every, JobState, Schedule, Statement, Target


@pytest.mark.parametrize(
    ("text", "statement"),
    [
        ("kill every 10s", Statement("kill", Target(), Every(10.0))),
        ("kill every 5s times 3", Statement("kill", Target(), Every(5.0, 3))),
        ("kill g1 at step 30", Statement("kill", Target("group", 1), AtStep(30))),
        ("kill g0 at 12s", Statement("kill", Target("group", 0), AtTime(12.0))),
        ("kill all at step 40", Statement("kill", Target("all"), AtStep(40))),
        ("kill lighthouse every 5s", Statement("kill", Target("lighthouse"), Every(5.0))),
        ("kill 2 at step 20", Statement("kill", Target("random", 2), AtStep(20))),
        ("stop g2 for 3s at step 25", Statement("stop", Target("group", 2), AtStep(25), 3.0)),
        ("stop every 8s for 2s", Statement("stop", Target(), Every(8.0), 2.0)),
        ("kill g1.0 at step 3", Statement("kill", Target("one rank", 1, 0), AtStep(3))),
        ("kill rank every 5s", Statement("kill", Target("rank"), Every(5.0))),
        ("Kill  G1 at 500ms", Statement("kill", Target("group", 1), AtTime(0.5))),
        ("leave g2 at step 30", Statement("leave", Target("group", 2), AtStep(30))),
        ("join 2 every 1m", Statement("join", Target("random", 2), Every(60.0))),
        ("stop 1 for 2m every 1h", Statement("stop", Target(), Every(3600.0), 120.0)),
    ],
)
def test_each_statement_round_trips_through_its_string(text: str, statement: Statement) -> None:
    schedule = chaos_schedule.parse(f" {text} ;; ", seed=3)
    assert schedule == Schedule((statement,), 3)
    assert chaos_schedule.parse(str(schedule), 3) == schedule


def test_statements_are_separated_by_semicolons() -> None:
    assert len(chaos_schedule.parse("kill g1 at step 3; stop every 8s for 2s").statements) == 2
    assert chaos_schedule.parse("").statements == ()


@pytest.mark.parametrize(
    ("text", "found", "expected"),
    [
        ("explode g1 at step 3", "'explode'", "kill, stop, leave or join"),
        ("kill", "no time", "every 10s, at step 30 or at 12s"),
        ("kill g1", "no time", "at step 30"),
        ("kill gx at step 3", "'gx'", "a target"),
        ("kill 0 at step 3", "'0'", "a target"),
        ("kill every", "the end", "a duration after 'every'"),
        ("kill every 10", "'10'", "a duration after 'every'"),
        ("kill every 0s", "'0s'", "a duration"),
        ("kill every -1s", "'-1s'", "a duration"),
        ("kill every 5s times 0", "'0'", "a positive integer"),
        ("kill at step x", "'x'", "a positive integer"),
        ("kill at step", "the end", "a positive integer"),
        ("kill every 5s at step 3", "'at'", "only one 'every' or 'at' clause"),
        ("kill at 5s times 3", "'times'", "every 10s"),
        ("kill every 5s for 3s", "'for'", "every 10s"),
        ("leave all at 5s", "'all'", "groups to leave (g1, 2)"),
        ("join g1.1 at 5s", "'g1.1'", "groups to join (g1, 2)"),
        ("stop every 8s", "no duration", "for 3s"),
        ("stop every 8s for 2s for 3s", "'for'", "every 10s"),
        ("kill every 5s; kill g1 soon", "'soon'", "at step 30"),
    ],
)
def test_malformed_statement_is_rejected_with_an_example(text: str, found: str, expected: str) -> None:
    with pytest.raises(ConfigError) as error:
        chaos_schedule.parse(text)
    message = str(error.value)
    assert repr(text.split(";")[-1].strip()) in message
    assert f"found {found}" in message and expected in message and "for example: " in message
    chaos_schedule.parse(message.rpartition("for example: ")[2])


WORDS = [
    "kill",
    "stop",
    "leave",
    "join",
    "g1",
    "g1.0",
    "rank",
    "2",
    "all",
    "every",
    "at",
    "step",
    "for",
    "3s",
    "5",
    "times",
    ";",
]


@given(st.text(max_size=40) | st.lists(st.sampled_from(WORDS)).map(" ".join))
def test_any_text_round_trips_or_is_rejected(text: str) -> None:
    try:
        schedule = chaos_schedule.parse(text)
    except ConfigError:
        return
    assert chaos_schedule.parse(str(schedule)) == schedule


def test_impossible_statements_are_reported_at_startup() -> None:
    schedule = chaos_schedule.parse(
        "kill g3 at step 5; kill 4 at step 5; kill all at step 50; kill lighthouse at 1s; kill g2 at 1s"
    )
    problems = chaos_schedule.find_problems(schedule, (3, 1), steps=50, has_lighthouse=False)
    assert (
        len(problems) == 4
        and "g0 to g2" in problems[0]
        and "there are only 3" in problems[1]
        and "ends with step 50" in problems[2]
    )
    assert [
        "0 to 1" in d
        for d in chaos_schedule.find_problems(chaos_schedule.parse("kill g1.2 at 1s; kill g1.1 at 1s"), (3, 2), 9)
    ] == [True]


class Simulation:
    """Evaluates a schedule against simulated groups that restart `slow` seconds after a kill."""

    def __init__(self, spec: str, *, groups: int = 3, seed: int = 0, slow: float = 0.0) -> None:
        self.schedule = chaos_schedule.parse(spec, seed)
        self.state = chaos_schedule.initial_state(self.schedule)
        self.pids = {f"g{n}": 100 + n for n in range(groups)} | {"lighthouse": 99}
        self.back = dict.fromkeys(self.pids, 0.0)
        self.slow = slow
        self.log: list[tuple[float, Action]] = []

    def at(self, time_s: float, step: int = 0) -> list[str]:
        """Advance to this time and return the actions as `verb target` strings."""
        live = {name: pid for name, pid in self.pids.items() if self.back[name] <= time_s}
        self.state, actions = chaos_schedule.advance(
            self.schedule, self.state, JobState(time_s, step, live, dict(self.pids))
        )
        for action in actions:
            assert action.pid == self.pids[action.target]
            self.log.append((time_s, action))
            if action.verb == "kill":
                self.pids[action.target] += 1000
                self.back[action.target] = time_s + self.slow
        return [f"{a.verb} {a.target}" for a in actions]

    def run(self, until_s: float, steps_per_s: float = 10.0) -> list[tuple[float, str]]:
        for tick in range(round(until_s * 20) + 1):
            self.at(tick / 20, int(tick / 20 * steps_per_s))
        return [(t, f"{a.verb} {a.target}") for t, a in self.log]


def test_every_fires_periodically_up_to_its_limit() -> None:
    assert [t for t, _ in Simulation("kill every 2s").run(7)] == [2, 4, 6]
    assert [t for t, _ in Simulation("kill every 2s times 2").run(20)] == [2, 4]


def test_at_fires_once_at_its_time_or_at_the_first_commit_at_or_past_its_step() -> None:
    assert Simulation("kill g0 at 3s").run(9) == [(3, "kill g0")]
    sim = Simulation("kill g1 at step 30")
    assert sim.at(1, step=29) == [] and sim.at(2, step=33) == ["kill g1"] and sim.at(3, step=34) == []


def test_random_targets_are_live_and_reproducible_from_the_seed() -> None:
    runs = [
        Simulation("kill every 1s; stop every 3s for 1s", groups=5, seed=seed, slow=1.5).run(30) for seed in (1, 1, 2)
    ]
    assert runs[0] == runs[1] != runs[2]
    assert {what for _, what in runs[0] if what.startswith("kill")} == {f"kill g{n}" for n in range(5)}
    several = Simulation("kill 2 at step 1", groups=3).at(0, step=1)
    assert len(set(several)) == 2


def test_statement_without_a_live_target_is_deferred_and_keeps_its_period() -> None:
    sim = Simulation("kill g1 every 2s times 3", slow=5.0)
    assert [t for t, _ in sim.run(30)] == [2, 7, 12], "never early, never skipped, never in a burst"
    sim = Simulation("kill 2 at 1s", groups=2)
    sim.back["g1"] = 4.0
    assert sim.run(3) == []
    assert set(sim.at(4)) == {"kill g0", "kill g1"}


def test_all_includes_starting_groups_once_one_is_live() -> None:
    sim = Simulation("kill all at step 1")
    sim.back = dict.fromkeys(sim.back, 9.0)
    assert sim.at(1, step=1) == []
    sim.back["g1"] = 0.0
    assert sim.at(2, step=1) == ["kill g0", "kill g1", "kill g2"]


def test_two_statements_never_kill_the_same_incarnation() -> None:
    sim = Simulation("kill 2 at step 5; kill 2 at step 5", groups=3, slow=1.0)
    assert len(set(sim.at(0, step=5))) == 2
    assert len(set(sim.at(1, step=5))) == 2


def test_stopped_process_resumes_after_its_duration_unless_killed() -> None:
    sim = Simulation("stop g2 for 3s at step 25")
    assert sim.at(1, step=25) == ["stop g2"] and sim.at(3.9) == [] and sim.at(4) == ["continue g2"]
    sim = Simulation("stop g2 for 3s at 1s; kill g2 at 2s")
    assert sim.run(9) == [(1, "stop g2"), (2, "kill g2")], "its successor isn't stopped"
    sim = Simulation("stop g0 for 5s at 1s; stop g0 for 1s at 2s")
    assert sim.run(9) == [(1, "stop g0"), (6, "continue g0"), (6.05, "stop g0"), (7.05, "continue g0")]


def test_lighthouse_is_targeted_only_by_name() -> None:
    assert Simulation("kill all at 1s; kill 3 at 2s", groups=3).run(5)[-1][1] != "kill lighthouse"
    assert {what for _, what in Simulation("kill lighthouse every 2s").run(7)} == {"kill lighthouse"}


def test_leave_keeps_enough_groups_and_join_reuses_free_numbers() -> None:
    schedule = chaos_schedule.parse("leave every 1s times 2; join g2 at 1s; join 2 at 2s; leave g0 at 2s")
    state = chaos_schedule.initial_state(schedule)

    def at(time_s: float, live: str, holders: str, left: set[int], stay: int = 1) -> list[str]:
        nonlocal state
        pids = dict.fromkeys(live.split(), 7)
        world = chaos_schedule.JobState(time_s, 0, pids, pids, frozenset(holders.split()), stay, frozenset(left), 3)
        state, actions = chaos_schedule.advance(schedule, state, world)
        return [f"{a.verb} {a.target}" for a in actions]

    assert at(1.0, "g0 g1 g2", "g0", set()) == [], "the others have no weights yet; g2 hasn't left"
    assert at(1.1, "g0 g1 g2", "g0 g1 g2", set(), stay=3) == []
    assert at(1.2, "g0 g1 g2", "g1 g2", set()) == ["leave g2"]
    assert at(2.0, "g0 g1", "g0", {2}) == ["join g2", "join g3", "join g4"], "a number is reused only once"
    assert len(at(2.3, "g0 g1", "g0 g1", set())) == 1, "one group remains"


def ranks_at(spec: str, time_s: float, seed: int = 0) -> list[str]:
    """Return the actions that a schedule takes at one time on three groups of two ranks."""
    pids = {f"g{n}{rank}": hash((n, rank)) for n in range(3) for rank in ("", ".0", ".1")}
    schedule = chaos_schedule.parse(spec, seed)
    _, actions = chaos_schedule.advance(
        schedule, chaos_schedule.initial_state(schedule), JobState(time_s, 0, pids, pids)
    )
    return [f"{a.verb} {a.target}" for a in actions]


def test_killing_a_named_or_random_rank_ends_its_group() -> None:
    assert ranks_at("kill g1.1 at 1s; kill g1 at 1s; kill g1.0 at 1s", 1.0) == ["kill g1.1"]
    assert ranks_at("kill g1 at 1s; kill g1.0 at 1s", 1.0) == ["kill g1"]
    assert ranks_at("stop g1 for 1s at 1s; stop g1.0 for 9s at 1s", 1.0) == ["stop g1"], "or g1.0 would resume early"
    assert ranks_at("stop g1.1 for 1s at 1s; stop g1.0 for 9s at 1s", 1.0) == ["stop g1.1", "stop g1.0"]
    drawn = {ranks_at("kill rank at 1s", 1.0, seed)[0] for seed in range(60)}
    assert drawn == {f"kill g{n}.{rank}" for n in range(3) for rank in range(2)}
    assert set(ranks_at("kill all at 1s", 1.0)) == {"kill g0", "kill g1", "kill g2"}
    assert {w for seed in range(20) for w in ranks_at("kill 1 at 1s", 1.0, seed)} == {f"kill g{n}" for n in range(3)}


def test_unfired_statements_are_reported() -> None:
    sim = Simulation("kill g7 at step 1; kill every 2s times 9; kill g1 at 1s; kill every 90s")
    sim.run(5)
    assert chaos_schedule.describe_unfired(sim.schedule, sim.state) == [
        "'kill g7 at step 1' never fired",
        "'kill 1 every 2s times 9' fired 2 of 9 times",
        "'kill 1 every 90s' never fired",
    ]
